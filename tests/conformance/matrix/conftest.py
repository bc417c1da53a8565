"""The runs of the equivalence matrix."""

import functools

import pytest

from tests.collectives.mpi.ranks import MpiPool
from tests.conformance.matrix import elastic
from tests.conformance.matrix.cases import COLLECTIVES
from tests.conformance.matrix.running import LAYOUTS, MPI, run_case
from tfdist_ext.testing import WorkerPool


@pytest.fixture(scope="module")
def run():
    """Returns each worker's result for a case and layout. Results are cached, so a reference is trained once."""
    # A process that has started an in-process cluster or TensorFlow's collectives keeps them.
    with (
        WorkerPool() as replicas,
        WorkerPool() as servers,
        WorkerPool() as collectives,
        WorkerPool() as regrouping,
        MpiPool() as ranks,
    ):

        @functools.cache
        def results(name, layout):
            place = LAYOUTS[layout]
            pool = servers if "ParameterServer" in place.title else replicas
            return {COLLECTIVES: collectives, elastic.LAYOUT: regrouping, MPI: ranks}.get(layout, pool).run(
                run_case,
                num_workers=place.num_workers,
                devices=place.devices,
                timeout_seconds=240,
                name=name,
                layout=layout,
            )

        yield results
