"""What may happen to each kind of job, and how the job must end on every scheduler."""

import dataclasses
import json
import os
import signal
import sys
import time

from tests.tools.launch.outcomes import program

# From the disturbance to the end of all tasks. A task that waited for its start timeout would take 10 or 30 minutes.
DEADLINE_SECONDS = 300
FLAGS = {
    "synchronous": ["--workers", "2"],
    "elastic": ["--elastic", "1:2"],
    "servers": ["--workers", "2", "--ps", "1", "--chief"],
}


@dataclasses.dataclass(frozen=True)
class Row:
    """A disturbance and its outcome.

    Attributes:
        kind: A key of `FLAGS`.
        event: What happens.
        victim: The task to which it happens; `leader` and `follower` stand for one of two synchronous workers.
        restarts_alone: Whether no other task may restart.
        succeeds: Whether the job succeeds, and exports a model that has seen every example once per epoch.
    """

    kind: str
    event: str
    victim: str = ""
    restarts_alone: bool = False
    succeeds: bool = True

    def __str__(self):
        return "-".join(filter(None, [self.kind, self.event.replace(" ", "_"), self.victim.replace(":", "")]))


ROWS = [
    Row("synchronous", "success", restarts_alone=True),
    Row("synchronous", "crash", "follower"),
    Row("synchronous", "crash in every attempt", "follower", succeeds=False),
    Row("synchronous", "freeze", "follower"),
    Row("synchronous", "eviction", "follower"),
    Row("synchronous", "loss", "follower"),
    Row("synchronous", "eviction after fit", "leader"),
    Row("elastic", "success", restarts_alone=True),
    Row("elastic", "crash", "leader", restarts_alone=True),
    Row("elastic", "freeze", "follower", restarts_alone=True),
    Row("elastic", "eviction", "follower", restarts_alone=True),
    Row("elastic", "loss", "leader", restarts_alone=True),
    Row("elastic", "eviction after fit", "leader"),
    Row("servers", "success", restarts_alone=True),
    Row("servers", "crash", "chief:0"),
    Row("servers", "crash in every attempt", "chief:0", succeeds=False),
    Row("servers", "freeze", "worker:1", restarts_alone=True),
    Row("servers", "freeze", "chief:0"),
    Row("servers", "freeze", "ps:0"),
    Row("servers", "eviction", "worker:1", restarts_alone=True),
    Row("servers", "eviction", "ps:0"),
    Row("servers", "loss", "worker:1", restarts_alone=True),
    Row("servers", "loss", "ps:0"),
    Row("servers", "eviction after fit", "chief:0"),
]


class Job:
    """A submitted job. Each scheduler has a subclass; this class disturbs the tasks through their processes.

    Args:
        folder: The program's directory.

    Attributes:
        sees_lost_nodes: Whether the scheduler can tell an eviction without notice from a crash.
    """

    sees_lost_nodes = False

    def __init__(self, folder):
        self.folder = folder

    def submit(self, flags, max_restarts, command):
        """Starts the job. `flags` describe its tasks to `run` and `manifest`."""
        raise NotImplementedError

    def has_succeeded(self):
        """Returns the scheduler's verdict once no task runs, or None before."""
        raise NotImplementedError

    def log(self):
        """Returns the output of the tasks and the scheduler."""
        raise NotImplementedError

    def close(self):
        """Ends whatever still runs."""
        raise NotImplementedError

    def evict(self, task):
        """Evicts a task with notice, and returns once it has been sent SIGTERM."""
        self.send(task, signal.SIGTERM)

    def lose(self, task):
        """Evicts a task without notice."""
        self.send(task, signal.SIGKILL)

    def send(self, task, number):
        os.kill(next(pid for name, pid in reversed(self.starts()) if name == task), number)

    def starts(self):
        """Returns the task and the process ID of each start."""
        lines = (self.folder / "starts").read_text().splitlines()
        return [(task, int(pid)) for task, pid in map(str.split, lines)]

    def wait_until(self, condition):
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not condition():
            assert time.monotonic() < deadline, self.log()
            time.sleep(0.2)


def check(row, job):
    """Takes a job through a row. Returns the seconds from the disturbance to the end of the job."""
    is_free = row.event.startswith("eviction") or (row.event == "loss" and job.sees_lost_nodes)
    pause = {"success": "never", "eviction after fit": "export"}.get(row.event, "fit")
    command = [sys.executable, "-m", program.__name__, str(job.folder), row.kind, pause]
    job.submit(FLAGS[row.kind], 0 if is_free else 1, command)
    try:
        victim = _disturb(row, job) if row.victim else None
        began = time.monotonic()
        job.wait_until(lambda: job.has_succeeded() is not None)
        seconds = time.monotonic() - began
        assert job.has_succeeded() == row.succeeds, job.log()
        export, tasks = job.folder / "export", [task for task, _ in job.starts()]
        assert export.exists() == row.succeeds, job.log()
        assert not row.succeeds or json.loads(export.read_text()) == [program.EPOCHS], job.log()
        if row.restarts_alone:
            assert all(tasks.count(task) == 1 for task in tasks if task != victim), job.log()
        else:
            # An elastic worker restarts alone before the job does. So does a parameter server that is replaced
            # while the first chief still waits for it.
            may_restart_twice = row.kind == "elastic" or (victim == "ps:0" and "was restarted" in job.log())
            assert tasks.count(victim) in ((2, 3) if may_restart_twice else (2,)), job.log()
        return seconds
    finally:
        job.close()


def _disturb(row, job):
    paused = job.folder / "paused"
    job.wait_until(lambda: paused.exists() or job.has_succeeded() is not None)
    assert paused.exists(), job.log()
    leader = paused.read_text()
    follower = "worker:1" if leader == "worker:0" else "worker:0"
    victim = {"leader": leader, "follower": follower}.get(row.victim, row.victim)
    if row.event.startswith("crash"):
        (job.folder / f"{'crash' if row.event == 'crash' else 'broken'}-{victim}").touch()
    elif row.event == "freeze":
        job.send(victim, signal.SIGSTOP)
    elif row.event == "loss":
        job.lose(victim)
    else:
        job.evict(victim)
        (job.folder / f"evicted-{victim}").touch()
    (job.folder / "go").touch()
    return victim
