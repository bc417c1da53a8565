"""What if the network between two hosts is cut while training?

The chief and a worker are on one, a worker and the ps on the other.
"""

import signal
import time

import pytest

from tests.parameter_server.jobs.cluster import DEADLINE_SECONDS, Cluster
from tfdist_ext._src.cluster import environment
from tfdist_ext.cluster import ServingExit, Task
from tfdist_ext.testing import lab

WHY_NOT = lab.why_not()
pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.skipif(WHY_NOT is not None, reason=str(WHY_NOT)),
]
each_size = pytest.mark.parametrize("size", [1, 25], ids="{} steps per execution".format)


@pytest.fixture(autouse=True, params=["unprotected", "protected"])
def _protection(request, monkeypatch):
    if request.param == "protected":
        monkeypatch.setenv(environment.CLUSTER_SECRET, "the secret of this cluster")
    else:
        monkeypatch.setenv(environment.TRUSTED_NETWORK, "1")


def cluster_on(hosts, **arguments):
    here, there = hosts
    places = {Task("chief", 0): here, Task("worker", 0): here, Task("worker", 1): there, Task("ps", 0): there}
    return Cluster(num_workers=2, num_ps=1, spare=False, hosts=places, **arguments)


def begin(cluster, host, timeout_seconds, size):
    cluster.begin("train_over_a_link", host=host.pid, timeout_seconds=timeout_seconds, size=size)
    cluster.wait_for("in mid-epoch")
    host.unplug()


@pytest.mark.full
@pytest.mark.parametrize(("size", "seconds"), [(1, 10.0), (25, 10.0), (1, 40.0), (25, 40.0)])
def test_a_link_that_is_cut_for_a_while_costs_no_row_and_none_counts_twice(size, seconds):
    """The longer outage exceeds gRPC's default timeout, and that of the proxies' connections to workers."""
    with lab.Lab(2) as hosts, cluster_on(hosts.hosts) as cluster:
        begin(cluster, hosts.hosts[0], 600.0, size)
        time.sleep(seconds)  # The cut.
        assert cluster.is_running()
        hosts.hosts[0].plug()
        assert_trained_exactly(cluster, seconds)


@pytest.mark.full
@each_size
def test_a_cut_while_the_chief_only_waits_for_a_reply_does_not_block_it(size):
    """The chief's requests are acknowledged before the cut, so no retransmission reveals the loss."""
    with lab.Lab(2) as hosts, cluster_on(hosts.hosts) as cluster:
        cluster.begin("train_over_a_link", host=hosts.hosts[0].pid, timeout_seconds=600.0, size=size)
        cluster.wait_for("in mid-epoch")
        cluster.signal("ps", 0, signal.SIGSTOP)
        cluster.wait_for("training waits")
        hosts.hosts[0].unplug()
        cluster.signal("ps", 0, signal.SIGCONT)
        time.sleep(40.0)  # The cut.
        hosts.hosts[0].plug()
        assert_trained_exactly(cluster, 40.0)


def assert_trained_exactly(cluster, seconds):
    # The next retransmission can take as long again as the cut.
    fact, output = cluster.result(DEADLINE_SECONDS + seconds), cluster.output()
    assert fact.get("counts") == [1.0], f"{fact}\n{output}"
    assert fact["total"]["applied"] == 500


@pytest.mark.full
@each_size
def test_a_link_that_stays_cut_ends_both_sides_after_the_time_that_both_were_given(size):
    with lab.Lab(2) as hosts, cluster_on(hosts.hosts, timeout_seconds=12.0) as cluster:
        begin(cluster, hosts.hosts[0], 12.0, size)
        fact = cluster.result()
        assert fact["task"] == "ps:0" and "has not answered for" in fact["text"]
        assert "HTTP proxy" not in cluster.output()
        assert cluster.wait_for("training waits").endswith("training waits 12 s for it.")
        for job, index in (("ps", 0), ("worker", 1)):
            assert cluster.exit_code(job, index) == ServingExit.CHIEF_LOST
        # Nobody is there whom it could tell that it ends.
        assert cluster.finish() == 0
