"""Workers and servers that die or stop while the servers run executions. Real processes and signals."""

import pytest

from tests.parameter_server.jobs.cluster import Cluster
from tests.parameter_server.jobs.executions import NUM_ROWS, POLICIES

pytestmark = pytest.mark.processes


def check(facts, policy):
    assert facts["counts"] == [facts["epochs"]], facts
    assert (facts["rows"], facts["iterations"]) == (NUM_ROWS * facts["epochs"], facts["updates"])
    assert facts["staleness"] <= getattr(POLICIES[policy], "max_staleness", facts["updates"])
    assert facts["read"] >= facts["least_read"] * (1 - 1e-6)


def kill_and_restart(cluster, policy, victim):
    cluster.begin("kill_worker", "executions", policy=policy, victim=victim)
    cluster.wait_for(f"signalled {victim}")
    cluster.restart("worker", victim)
    facts = cluster.result()
    check(facts, policy)
    return facts


def test_a_worker_that_is_killed_during_an_execution_rejoins_and_each_example_counts_once(cluster):
    kill_and_restart(cluster, "bounded", 1)


@pytest.mark.full
def test_a_worker_rejoins_without_disturbing_the_loop_of_another(cluster):
    cluster.begin("rejoin_between_executions", "executions")
    cluster.wait_for("signalled 1")
    cluster.restart("worker", 1)
    facts = cluster.result()
    assert (facts["counts"], facts["workers"], set(facts["lost"])) == ([1], [0, 1], {1})


@pytest.fixture
def larger_cluster(monkeypatch):
    """Three workers, and two servers that both hold variables."""
    monkeypatch.setenv("TFDIST_EXT_FULL_PS_BYTES", "0")
    with Cluster(num_workers=3, num_ps=2) as running:
        yield running


@pytest.mark.full
def test_30_kills_during_executions(larger_cluster):
    results = [kill_and_restart(larger_cluster, policy, i % 3) for policy in POLICIES for i in range(10)]
    assert all(facts["lost_in_executions"] for facts in results)


@pytest.mark.full
def test_a_stopped_worker_times_out_and_its_late_push_is_not_applied(cluster):
    check(cluster.run("stop_worker", module="executions"), "bounded")


@pytest.mark.full
def test_a_killed_server_is_named(larger_cluster):
    facts = larger_cluster.run("kill_server", module="executions")
    assert "ps:1" in facts["message"]
    assert facts["step"] >= 25
