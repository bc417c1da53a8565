"""A spare replaces a slow worker of parameter servers, and no example is lost."""

import pytest

from tests.parameter_server.in_process import elastic_programs as programs
from tests.support.tiers import short

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("policy", short(["asynchronous"], ["asynchronous", "bounded 4", "synchronous"]))
def test_a_spare_replaces_a_slow_worker(chief_of_four, policy):
    found = chief_of_four(programs.evict_worker_0, policy=policy)
    assert found["evictions"] == [["worker:0", "worker:3"]]
    assert found["last_workers"] == [1, 2, 3]
    # Each weight counts how often its example was applied.
    assert found["counts"] == [found["epochs"]]
    assert found["predicted"] == programs.NUM_ROWS
