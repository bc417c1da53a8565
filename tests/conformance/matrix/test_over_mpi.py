"""Every case of the equivalence matrix equals the single-device run over MPI."""

import pytest

from tests.conformance.matrix.cases import CASES, WORKERS
from tests.conformance.matrix.running import MPI
from tests.synchronous.mirrored import oracle
from tests.synchronous.multi_worker.agreement import assert_identical
from tfdist_ext._src.tools.launch.jobs import mpi

pytestmark = [pytest.mark.processes, pytest.mark.mpi]


@pytest.mark.full
@pytest.mark.skipif(not mpi.is_installed(), reason="needs mpi4py and mpiexec")
@pytest.mark.parametrize("name", CASES)
def test_equals_one_device_over_mpi(run, name):
    (expected,) = run(name, "one device")
    results = run(name, MPI)
    assert_identical(results)
    oracle.assert_same_run(results[0], expected, CASES[name].tolerance)
    assert bool(results[0]["serial"]) == (WORKERS in CASES[name].serial), results[0]["serial"]
