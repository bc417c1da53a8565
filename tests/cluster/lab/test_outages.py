"""Jobs between hosts wait out an outage, and name the cause of one that lasts."""

import contextlib
import subprocess
import threading
import time

import numpy as np
import pytest

from tests.cluster.lab.tasks import PORT, start_cluster
from tests.collectives.groups import DEADLINE_SECONDS, wait_until
from tests.collectives.transport.test_encrypted_links import on_hosts
from tfdist_ext import errors
from tfdist_ext._src.cluster import environment
from tfdist_ext.testing import lab

pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.full,
    pytest.mark.usefixtures("preloaded_python"),
    pytest.mark.skipif(lab.why_not() is not None, reason=f"{lab.why_not()}"),
]

JOB = ["-m", "tests.cluster.lab.job"]
OUTAGE_SECONDS = 30.0


@contextlib.contextmanager
def running(places, command, **options):
    tasks = start_cluster(places, command, TF_NUM_INTRAOP_THREADS="1", **options)
    try:
        yield tasks
    finally:
        for task in tasks.values():
            task.close()


def assert_finished(tasks):
    leader = next(iter(tasks.values()))
    assert [task.wait(300.0) for task in tasks.values()] == [0] * len(tasks), leader.last_lines()
    leader.wait_for("each row was applied 2.0 times", 1.0)


@pytest.mark.parametrize(("phase", "drops"), [("step", True), ("checkpoint", False)])
def test_a_synchronous_job_outlasts_an_outage_by_default(tmp_path, phase, drops):
    with lab.Lab(2) as network:
        here, there = network.hosts
        with running({"worker:0": here, "worker:1": there}, [*JOB, str(tmp_path)]) as tasks:
            tasks["worker:0"].wait_for(f"at {phase}", 240.0)
            there.cut("in") if drops else there.unplug()
            time.sleep(OUTAGE_SECONDS)
            there.heal() if drops else there.plug()
            assert_finished(tasks)
            peer = f"worker:1 at {there.address}:{PORT + 1}"
            assert "waits up to 60 s" in tasks["worker:0"].wait_for(f"no response from {peer}", 1.0)
            tasks["worker:0"].wait_for(f"{peer} is back", 1.0)


def test_a_longer_outage_loses_the_peer_with_the_cause():
    with lab.Lab(2) as network, on_hosts(network.hosts, peer_timeout_seconds=6) as groups:
        network.hosts[1].cut("in")
        network.hosts[1].cut("out")
        wait_until(lambda: all(group.last_failure for group in groups))
        for group in groups:
            assert isinstance(group.last_failure, errors.PeerLostError)
            assert f"its host is unreachable. To wait longer, set {environment.PEER_TIMEOUT}" in str(
                group.last_failure
            )


def test_a_task_that_ends_during_an_outage_delivers_its_last_message():
    with lab.Lab(2) as network, on_hosts(network.hosts, peer_timeout_seconds=120) as (first, second):
        network.hosts[1].cut("in")
        network.hosts[1].cut("out")
        second.submit_all_gather(np.ones(1), name="last")
        closing = threading.Thread(target=second.close)
        closing.start()
        time.sleep(10.0)  # The outage exceeds the 5 s that a task waits for a reachable peer.
        assert closing.is_alive()
        network.hosts[1].heal()
        wait_until(lambda: first.departed_tasks or first.last_failure)
        np.testing.assert_array_equal(first.all_gather(np.zeros(1), name="last"), [[0], [1]])
        closing.join(DEADLINE_SECONDS)
        assert not closing.is_alive()


@pytest.mark.parametrize("trusts", ["1", "0"])
def test_a_worker_that_cannot_reach_its_server_ends_the_job_with_the_cause(tmp_path, trusts):
    variables = {environment.PEER_TIMEOUT: "20", environment.TRUSTED_NETWORK: trusts}
    with lab.Lab(3) as network:
        chief, server, worker = network.hosts
        places = {"chief:0": chief, "ps:0": server, "worker:0": worker}
        with running(places, [*JOB, str(tmp_path)], **variables) as tasks:
            tasks["chief:0"].wait_for("at step", 240.0)
            server.cut("in", worker)
            assert tasks["chief:0"].wait(300.0) == 84, tasks["chief:0"].last_lines()
            error = tasks["chief:0"].wait_for("WorkersLostError", 1.0)
            assert f"cannot reach ps:0 at {server.address}:{PORT + 1}" in error


def test_a_name_that_resolves_to_loopback_opens_no_other_interface(tmp_path):
    with lab.Lab(["one", "two"]) as network:
        one, two = network.hosts
        for host, other in ((one, two), (two, one)):
            names = tmp_path / host.name
            names.write_text(f"127.0.0.1 localhost\n127.0.1.1 {host.name}\n{other.address} {other.name}\n")
            host.run("umount", "/etc/hosts")  # The lab's own file, in this host's mount namespace.
            host.run("mount", "--bind", str(names), "/etc/hosts")
        places = {"worker:0": one, "worker:1": one, "worker:2": two}
        addresses = {task: f"{host.name}:{PORT + rank}" for rank, (task, host) in enumerate(places.items())}
        with running(places, [*JOB, str(tmp_path / "checkpoints")], addresses=addresses) as tasks:
            tasks["worker:0"].wait_for("at step", 240.0)
            sockets = subprocess.check_output(two.command(["ss", "-Hltn", f"sport = :{PORT + 2}"]), text=True)
            listening = {line.split()[3] for line in sockets.splitlines()}
            assert listening == {f"127.0.1.1:{PORT + 2}", f"{two.address}:{PORT + 2}"}
            assert_finished(tasks)
