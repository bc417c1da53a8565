"""Training and fault tolerance with protected traffic. The weights count how often each row was applied."""

import os
import signal
import subprocess
import sys

import pytest

from tests.cluster.processes import environment_of_a_task
from tests.parameter_server.jobs.cluster import Cluster
from tests.parameter_server.jobs.test_failures import check_each_row_once
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.security.tunnel_proxy import TLS_REQUIRED
from tfdist_ext.cluster import ServingExit, Task

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

PROGRAM = """
import tfdist_ext
from tests.parameter_server.jobs.counting import counting_model, counts, rows
from tfdist_ext._src.cluster.servers.reachability import greeting
strategy = tfdist_ext.ParameterServerStrategy()
model = counting_model(strategy, 8)
model.fit(rows(8), epochs=2, verbose=0)
print("counts", counts(model), [greeting(address, 30) for _, address in strategy.specification.members])
"""


def test_a_launched_job_trains_behind_tls_and_every_task_gets_the_shutdown_notice():
    launcher = [sys.executable, "-m", "tfdist_ext", "run", "--protect-traffic"]
    done = subprocess.run(
        [*launcher, "--chief", "--workers", "1", "--ps", "1", "--", sys.executable, "-c", PROGRAM],
        # gRPC would bypass the TLS proxy for this host.
        env={**environment_of_a_task(), "no_proxy": "127.0.0.1"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert f"counts [2.0] {[TLS_REQUIRED] * 3}" in done.stdout
    assert "no shutdown notice reached" not in done.stderr and "ends with exit code" not in done.stderr


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setenv(environment.PROTECT_TRAFFIC, "1")
    monkeypatch.setenv(environment.CLUSTER_SECRET, "the secret of this cluster")
    with Cluster() as running:
        yield running


@pytest.mark.full
def test_killed_and_stopped_workers_rejoin(cluster, tmp_path):
    cluster.begin("lose_workers", policy="Asynchronous", victims=[1], returns=[1])
    cluster.wait_for("signalled 1")
    cluster.restart("worker", 1)
    facts = cluster.result()
    check_each_row_once(facts, "Asynchronous")
    assert facts["applied"][1] > facts["applied_before"][1]

    stop = {"signum": int(signal.SIGSTOP), "worker_timeout_seconds": 5.0}
    facts = cluster.run("lose_workers", policy="Asynchronous", victims=[1], returns=[], **stop)
    check_each_row_once(facts, "Asynchronous")
    cluster.signal("worker", 1, signal.SIGCONT)
    assert cluster.run("count_when_all_are_back") == [1.0]

    # The chief's own gRPC channel, which waits for abandoned calls, must use the proxy too.
    found = cluster.run("rejoin_after_the_call", module="rejoining", path=str(tmp_path / "pipe"))
    assert found == {"rejoined_during_the_call": False, "read": 3.0}
    assert cluster.finish() == 0
    assert [cluster.exit_code(*task) for task in (("worker", 0), ("worker", 1), ("ps", 0))] == [0, 0, 0]


@pytest.mark.full
@pytest.mark.parametrize("job", ["ps", "chief"])
def test_a_task_that_is_killed_without_its_proxy_counts_as_dead(cluster, job):
    cluster.begin("train_for_ever")
    cluster.wait_for("in mid-epoch")
    os.kill(cluster.processes[Task(job, 0)].pid, signal.SIGKILL)
    if job == "ps":
        with pytest.raises(AssertionError, match="ps:0 at .* died, and the variables on it are lost"):
            cluster.result()
    else:
        assert cluster.exit_code("worker", 0) == cluster.exit_code("ps", 0) == ServingExit.CHIEF_LOST
