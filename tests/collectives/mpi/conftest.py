"""The MPI ranks that the tests of a file share."""

import os
from unittest import mock

import pytest

from tests.collectives.mpi.ranks import OPEN_MPI_AS_ROOT, MpiPool
from tfdist_ext._src.tools.launch.jobs import mpi


@pytest.fixture(scope="module", autouse=True)
def requires_mpi():
    if not mpi.is_installed():
        pytest.skip("needs mpi4py and mpiexec")
    with mock.patch.dict(os.environ, OPEN_MPI_AS_ROOT):
        yield


@pytest.fixture(scope="module")
def mpi_pool():
    with MpiPool() as pool:
        yield pool
