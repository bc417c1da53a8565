"""What remains when a ps or the chief dies in the middle of `fit`?"""

import pytest

from tests.parameter_server.jobs.cluster import Cluster
from tfdist_ext.cluster import ServingExit

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]


def test_a_killed_ps_is_one_typed_error_and_a_killed_chief_ends_the_others():
    # TF#7767. Both clusters are started at once; the second one is looked at when the first one is done.
    with (
        Cluster(num_workers=1, num_ps=2, spare=False) as loses_ps,
        Cluster(num_workers=1, spare=False) as dies,
    ):
        dies.begin("train_for_ever")
        dies.wait_for("in mid-epoch")
        dies.kill_chief()
        fact = loses_ps.run("train_and_lose_a_ps", index=1)
        address = loses_ps.jobs["ps"][1]
        assert (fact["type"], fact["task"]) == ("ParameterServerLostError", "ps:1")
        assert fact["text"].startswith(f"ps:1 at {address} died, and the variables on it are lost.")
        assert 5 <= fact["step"] <= 8
        assert fact["evaluate"] == ["ParameterServerLostError", "ps:1"]
        assert loses_ps.finish() == 0
        assert (loses_ps.exit_code("worker", 0), loses_ps.exit_code("ps", 0)) == (0, 0)
        assert dies.exit_code("worker", 0) == dies.exit_code("ps", 0) == ServingExit.CHIEF_LOST == 82


@pytest.mark.full
def test_a_stopped_ps_is_given_up_after_a_while_and_the_chief_ends():
    with Cluster(num_workers=1, num_ps=2, spare=False) as cluster:
        fact = cluster.run("train_and_stop_a_ps", index=1, patience_seconds=6.0)
        address = cluster.jobs["ps"][1]
        assert cluster.wait_for("ps:1 at").endswith("training waits 6 s for it.")
        assert (fact["type"], fact["task"]) == ("ParameterServerLostError", "ps:1")
        assert fact["text"].startswith(f"ps:1 at {address} has not answered for ")
        assert fact["evaluate"] == ["ParameterServerLostError", "ps:1"]
        assert cluster.finish() == 0
        assert (cluster.exit_code("worker", 0), cluster.exit_code("ps", 0)) == (0, 0)
