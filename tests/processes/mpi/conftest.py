"""The MPI ranks that the tests of a file share."""

import pytest

from tests.processes.mpi.ranks import MpiPool


@pytest.fixture(scope="module")
def mpi_pool():
    with MpiPool() as pool:
        yield pool
