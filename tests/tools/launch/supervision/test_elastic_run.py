"""`tfdist-ext run --elastic` with real processes, none of which imports TensorFlow."""

import subprocess
import sys
import textwrap

import pytest

pytestmark = pytest.mark.processes
PREAMBLE = """
import json, os, pathlib, signal, sys, threading
from tfdist_ext._src.cluster.lifecycle import completion, elastic_launch

config = json.loads(os.environ["TF_CONFIG"])
index, size = config["task"]["index"], len(config["cluster"]["worker"])
attempt = int(os.environ["TFDIST_RESTART_COUNT"])
folder = pathlib.Path(sys.argv[0]).parent
life = len(list(folder.glob(f"started-{attempt}-{index}-*")))
(folder / f"started-{attempt}-{index}-{life}").write_text(json.dumps(config["cluster"]))

def until(condition):
    for _ in range(3000):
        if condition():
            return
        threading.Event().wait(0.01)
    sys.exit(127)

def mark(name):
    (folder / name).touch()

def await_mark(name):
    until((folder / name).exists)

def join(mode):
    elastic_launch.announce(mode)
    mark(f"joined-{attempt}-{index}")
    for other in range(size):
        await_mark(f"joined-{attempt}-{other}")

def die():
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture
def run(tmp_path):
    """Runs a script; returns the result and the attempt, worker and life of every process that started."""

    def call(flags, body):
        path = tmp_path / "train.py"
        path.write_text(PREAMBLE + textwrap.dedent(body))
        launcher = [
            sys.executable,
            "-m",
            "tfdist_ext",
            "run",
            "--restart-backoff-seconds",
            "0",
        ]
        done = subprocess.run(
            [*launcher, *flags.split(), "--", sys.executable, path],
            capture_output=True,
            text=True,
            timeout=60,
        )
        return done, sorted(file.name.removeprefix("started-") for file in tmp_path.glob("started-*"))

    return call


def test_worker_0_restarts_alone_at_its_address(run, tmp_path):
    done, started = run(
        "--elastic 1:2 --workers 3",
        """
        assert elastic_launch.requested() == (1, 2)
        join("regroup")
        if (index, life) == (0, 0):
            die()
        await_mark("started-0-0-1")
        """,
    )
    assert (done.returncode, started) == (0, ["0-0-0", "0-0-1", "0-1-0", "0-2-0"]), done.stderr
    assert "worker:0 was killed by SIGKILL; restarting it alone (restart 1 of 3)" in done.stderr
    assert len({file.read_text() for file in tmp_path.glob("started-*")} - {""}) == 1


@pytest.mark.full
def test_the_end_of_training_ends_starting_and_waiting_workers(run):
    done, _ = run(
        "--elastic 1:3",
        """
        if (index, life) == (0, 1):
            mark("starting")
            until(lambda: False)
        join("regroup")
        if index == 0:
            die()
        if index == 1:
            until(completion.is_finished)
            print("waited")
        await_mark("starting")
        """,
    )
    assert (done.returncode, done.stdout) == (0, "[worker:1] waited\n"), done.stderr
    assert "stopping worker:0, which had not joined yet" in done.stderr


@pytest.mark.parametrize(("bounds", "code"), [("1:2", 0), ("2:2", 137)])
def test_a_worker_without_restarts_is_left_out_down_to_the_minimum(run, bounds, code):
    done, started = run(
        f"--elastic {bounds} --worker-restarts 0",
        """
        join("regroup")
        if index == 1:
            (folder / "new").write_text(str(os.getpid()))
            (folder / "new").rename(folder / "pid")
            die()
        await_mark("pid")
        until(lambda: not os.path.exists(f"/proc/{(folder / 'pid').read_text()}"))
        until(lambda: elastic_launch.requested()[0] == 1)
        """,
    )
    assert (done.returncode, started) == (code, ["0-0-0", "0-1-0"]), done.stderr
    assert ("too few workers have restarts left" in done.stderr) == bool(code)


@pytest.mark.full
def test_an_error_on_all_workers_uses_the_restarts_of_the_group(run):
    done, _ = run(
        "--elastic 1:2 --worker-restarts 100 --max-restarts 1",
        """
        until(lambda: life == 0)
        join("regroup")
        raise RuntimeError("in the program")
        """,
    )
    assert done.returncode == 1
    assert done.stderr.count("restarting it alone") == 2
    assert "failed after 1 restart" in done.stderr and "RuntimeError: in the program" in done.stderr


@pytest.mark.full
def test_restart_mode_shrinks_to_the_minimum(run):
    done, started = run(
        "--elastic 2:3",
        """
        join("restart")
        if attempt < 2:
            die() if index == 0 else until(lambda: False)
        print(size)
        """,
    )
    assert done.returncode == 0, done.stderr
    assert started == ["0-0-0", "0-1-0", "0-2-0", "1-0-0", "1-1-0", "2-0-0", "2-1-0"]
    assert sorted(done.stdout.splitlines()) == ["[worker:0] 2", "[worker:1] 2"]


@pytest.mark.full
def test_an_invalid_range_is_a_usage_error(run):
    done, started = run("--elastic 4:2", "")
    assert (done.returncode, started) == (2, [])
    assert "--elastic must be MIN:MAX" in done.stderr
