"""A dynamic table loses no example with a killed worker, and a push never updates the row of another ID."""

import pytest

from tests.parameter_server.jobs.raw_ids import NUM_IDS

pytestmark = pytest.mark.processes


@pytest.mark.full
@pytest.mark.parametrize("steps_per_execution", [1, 10])
def test_killed_worker(cluster, steps_per_execution):
    cluster.begin("kill_worker", "raw_ids", steps_per_execution=steps_per_execution)
    cluster.wait_for("signalled 1")
    cluster.restart("worker", 1)
    assert cluster.result(180) == {"counts": [1], "admissions": [NUM_IDS] * 2, "foreign": [], "lost": True}
