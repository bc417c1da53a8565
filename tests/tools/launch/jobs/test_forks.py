"""A task that is forked from a server behaves like one that is started, and never runs outdated code."""

import os
import queue
import signal
import sys
import types
from unittest import mock

import psutil
import pytest

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.launch.forks import servers
from tfdist_ext._src.tools.launch.jobs.local_job import LocalJob
from tfdist_ext._src.tools.launch.jobs.plan import job_shape
from tfdist_ext._src.tools.launch.supervision.children import Child, Guard

pytestmark = pytest.mark.processes
SECONDS = 120
# It stands in for Keras, and notes the process that imports it.
LIBRARY = "import os\nIMPORTED_BY, VERSION = os.getpid(), {version}\n"
JOB = """
import os, sys, time

import keras
import numpy as np


def main(arguments):
    print(os.getpid(), keras.IMPORTED_BY, keras.VERSION, os.environ["TF_CONFIG"], np.random.random(), flush=True)
    time.sleep(float(arguments[0]))
    return 3


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Returns a function that starts a task, and returns it with what it has printed."""
    (tmp_path / "keras.py").write_text(LIBRARY.format(version=1))
    (tmp_path / "tensorflow.py").touch()
    (tmp_path / "job.py").write_text(JOB)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(servers, "TASK_ARGUMENTS", ("-m", "job"))
    shared = {"PYTHONPATH": str(tmp_path), "PYTHONDONTWRITEBYTECODE": "1", environment.FORK_TASKS: "1"}
    forks, guard = servers.ForkServers(), Guard()

    def start(config, seconds=0):
        lines, codes = queue.SimpleQueue(), queue.SimpleQueue()
        printer = types.SimpleNamespace(write=lambda name, found: list(map(lines.put, found)))
        child = Child(
            "task", [sys.executable, "-m", "job", str(seconds)], shared | {"TF_CONFIG": config},
            printers=(printer, printer), log_file=None, guard=guard, on_exit=codes.put, forks=forks,
        )  # fmt: skip
        pid, importer, version, own, number = lines.get(timeout=SECONDS).split()
        return types.SimpleNamespace(
            child=child, pid=int(pid), importer=int(importer), version=int(version), config=own, number=number,
            wait=lambda: codes.get(timeout=SECONDS),
        )  # fmt: skip

    yield start
    forks.close()
    guard.close()


def test_tasks_share_one_import_until_the_library_changes(start, tmp_path):
    first, second = start("a"), start("b")
    assert first.importer == second.importer not in (first.pid, second.pid)
    assert (first.config, second.config, first.wait(), second.wait()) == ("a", "b", 3, 3)
    assert first.number != second.number
    (tmp_path / "keras.py").write_text(LIBRARY.format(version=2))
    third = start("c")
    assert (third.version, third.config, third.wait()) == (2, "c", 3)


def test_all_tasks_and_attempts_of_a_job_share_one_server(monkeypatch):
    started = []
    monkeypatch.setattr(servers, "_start", lambda *_: started.append(1) or mock.Mock())
    job, forks = LocalJob({environment.FORK_TASKS: "1"}, "secret"), servers.ForkServers()
    shape = job_shape(3, max_workers=None, chief=True, num_ps=1, evaluator=False)
    for variables in [*job.plan(shape, 0).values(), *job.plan(shape, 1).values()]:
        forks.adapt([sys.executable, *servers.TASK_ARGUMENTS], variables)
    assert len(started) == 1


@pytest.mark.ci_cases("task-9")
@pytest.mark.parametrize(("target", "signum"), [("proxy", 15), ("proxy", 9), ("task", 9), ("server", 9)])
def test_a_signal_ends_the_task_and_the_next_one_starts(start, target, signum):
    task = start("a", seconds=600)
    process = psutil.Process(task.pid)
    os.kill({"proxy": task.child.pid, "task": task.pid, "server": task.importer}[target], signum)
    assert task.wait() == -signum
    assert not psutil.wait_procs([process], SECONDS)[1]
    assert start("b").wait() == 3


@pytest.mark.full
def test_a_scheduler_that_signals_every_process_does_not_end_the_server(start):
    first = start("a")
    os.kill(first.importer, signal.SIGTERM)
    second = start("b")
    assert (second.importer, first.wait(), second.wait()) == (first.importer, 3, 3)


@pytest.mark.full
def test_a_library_that_starts_a_thread_is_imported_by_each_task(start, tmp_path):
    thread = "import threading, time\nthreading.Thread(target=time.sleep, args=(600,), daemon=True).start()\n"
    (tmp_path / "keras.py").write_text(LIBRARY.format(version=1) + thread)
    task = start("a")
    assert task.importer == task.pid == task.child.pid and task.wait() == 3
