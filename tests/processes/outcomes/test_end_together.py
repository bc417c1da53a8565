"""Under TFDIST_EXT_END_TOGETHER, a worker exits with 0 only if the leader's program has succeeded too."""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.processes.outcomes import program
from tfdist_ext.cluster import outcome
from tfdist_ext.cluster.ports import ReservedPorts

pytestmark = pytest.mark.usefixtures("preloaded_python")
FULL = pytest.mark.full
# The follower's line comes after its program has ended, and before it waits.
PROGRAM = f"""
import atexit, pathlib, signal, sys
from {program.__package__} import program
folder = pathlib.Path(sys.argv[1])
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(3))
program.main(folder, sys.argv[2], "export")
atexit.register((folder / "returned").touch)
"""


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
    reserved = ReservedPorts(2)
    cluster = {"worker": [f"127.0.0.1:{port}" for port in reserved.ports]}
    reserved.release()
    shared = {
        **os.environ,
        "TFDIST_EXT_END_TOGETHER": "1",
        "TFDIST_EXT_COMPLETION_FILE": f"{tmp_path}/job/id",
    }
    shared["TFDIST_EXT_ELASTIC"] = "2:2" if kind == "elastic" else ""
    workers = {
        f"worker:{index}": subprocess.Popen(
            [sys.executable, "-c", PROGRAM, tmp_path, kind],
            env={
                **shared,
                "TF_CONFIG": json.dumps({"cluster": cluster, "task": {"type": "worker", "index": index}}),
            },
        )
        for index in range(2)
    }
    try:
        for name in ("paused", "returned"):
            wait_for(tmp_path / name, workers.values())
        leader = workers[(tmp_path / "paused").read_text()]
        (follower,) = set(workers.values()) - {leader}
        if number is None:
            (tmp_path / "go").touch()
        else:
            leader.send_signal(number)
        assert [leader.wait(300), follower.wait(300)] == expected
        assert (tmp_path / "job" / "id").exists() == (kind == "elastic" and number is None)
    finally:
        for worker in workers.values():
            worker.kill()
            worker.wait()


def wait_for(path, processes):
    while not path.exists():
        for process in processes:
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(0.05)
