"""Under TFDIST_EXT_END_TOGETHER, a worker exits with 0 only if the leader's program has succeeded too."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time

import pytest

from tests.tools.launch.outcomes import program
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.cluster.lifecycle import outcome

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]
FULL = pytest.mark.full
# The follower's line comes after its program has ended, and before it waits.
PROGRAM = f"""
import atexit, pathlib, signal, sys
from {program.__package__} import program
from tfdist_ext._src.synchronous import ending
ending.PATIENCE_SECONDS = float(sys.argv[3])
folder = pathlib.Path(sys.argv[1])
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(3))
program.main(folder, sys.argv[2], "export")
atexit.register((folder / "returned").touch)
"""


@contextlib.contextmanager
def exporting(folder, kind, patience_seconds=600):
    """Yields the leader, which has paused in its export, and the follower, whose program has ended."""
    reserved = ReservedPorts(2)
    cluster = {"worker": [f"127.0.0.1:{port}" for port in reserved.ports]}
    reserved.release()
    variables = {
        **os.environ,
        "TFDIST_EXT_END_TOGETHER": "1",
        "TFDIST_EXT_COMPLETION_FILE": f"{folder}/job/id",
    }
    variables["TFDIST_EXT_ELASTIC"] = "2:2" if kind == "elastic" else ""
    command, workers = [sys.executable, "-c", PROGRAM, folder, kind, str(patience_seconds)], {}
    try:
        for index in range(2):
            config = json.dumps({"cluster": cluster, "task": {"type": "worker", "index": index}})
            workers[f"worker:{index}"] = subprocess.Popen(command, env={**variables, "TF_CONFIG": config})
        deadline = time.monotonic() + 300
        while not ((folder / "paused").exists() and (folder / "returned").exists()):
            assert time.monotonic() < deadline and all(one.poll() is None for one in workers.values())
            time.sleep(0.05)
        leader = workers[(folder / "paused").read_text()]
        yield leader, next(one for one in workers.values() if one is not leader)
    finally:
        for worker in workers.values():
            worker.kill()
            worker.wait()


@pytest.mark.parametrize(
    ("kind", "number", "expected"),
    [
        ("synchronous", signal.SIGKILL, [-9, outcome.PEER_LOST]),
        pytest.param("synchronous", signal.SIGUSR1, [3, outcome.PEER_LOST], marks=FULL),
        pytest.param("synchronous", None, [0, 0], marks=FULL),
        pytest.param("elastic", signal.SIGKILL, [-9, outcome.PEER_LOST], marks=FULL),
        pytest.param("elastic", signal.SIGUSR1, [3, outcome.PEER_LOST], marks=FULL),
        pytest.param("elastic", None, [0, 0], marks=FULL),
    ],
)
def test_the_follower_waits_for_the_export(tmp_path, kind, number, expected):
    with exporting(tmp_path, kind) as (leader, follower):
        if number is None:
            (tmp_path / "go").touch()
        else:
            leader.send_signal(number)
        assert [leader.wait(300), follower.wait(300)] == expected
    assert (tmp_path / "job" / "id").exists() == (kind == "elastic" and number is None)


@FULL
def test_a_program_that_hangs_does_not_outlive_its_peer(tmp_path):
    with exporting(tmp_path, "synchronous", patience_seconds=0) as (leader, follower):
        follower.kill()
        assert leader.wait(300) == outcome.PEER_LOST
