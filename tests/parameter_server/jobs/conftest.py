"""One cluster per test file. A test restarts what it kills; only the last test of a file may end the cluster."""

import pytest

from tests.parameter_server.jobs.cluster import Cluster


@pytest.fixture(scope="module")
def cluster():
    """A chief, two workers and a ps."""
    with Cluster(num_workers=2, num_ps=1) as running:
        yield running
