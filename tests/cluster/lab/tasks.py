"""Tasks on the hosts of a lab, each started again when it fails, as a cluster's scheduler does."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time

from tfdist_ext._src.cluster import environment

PORT = 4000
SECRET = "a secret of the lab, long enough"


class LabTask:
    """One task.

    Args:
        host: `lab.Host`.
        command: What it runs.
        variables: Added to the environment.
        most_restarts: How often it is started again.

    Attributes:
        lines: What it wrote, all starts together.
        codes: Exit code of each start.
    """

    def __init__(self, host, command, variables, *, most_restarts=0):
        self._command, self._most_restarts = host.command(command), most_restarts
        inherited = {name: value for name, value in environment.inherited().items() if name != "TF_CONFIG"}
        self._variables = {**inherited, "PYTHONUNBUFFERED": "1", "TF_CPP_MIN_LOG_LEVEL": "3", **variables}
        self.lines, self.codes = [], []
        self._news = threading.Condition()
        self._process = None
        self._is_wanted = True
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self):
        while self._is_wanted and len(self.codes) <= self._most_restarts:
            self._process = subprocess.Popen(
                self._command, env={**self._variables, "TFDIST_RESTART_COUNT": str(len(self.codes))},
                stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True,
            )  # fmt: skip
            for line in self._process.stdout:
                with self._news:
                    self.lines.append(line.rstrip())
                    self._news.notify_all()
            code = self._process.wait()
            with self._news:
                self.codes.append(code)
                self._news.notify_all()
            if code == 0:
                return

    def wait_for(self, text, timeout_seconds=60.0):
        """Waits for a line that has a text; returns it."""
        return self._wait(
            lambda: next((line for line in self.lines if text in line), None), timeout_seconds, text
        )

    def wait(self, timeout_seconds=120.0):
        """Waits for the end, restarts included; returns the last exit code."""
        self._thread.join(timeout_seconds)
        assert not self._thread.is_alive(), f"not over in {timeout_seconds} s: {self.last_lines()}"
        return self.codes[-1]

    def _wait(self, condition, timeout_seconds, what):
        deadline = time.monotonic() + timeout_seconds
        with self._news:
            while (found := condition()) is None:
                left = deadline - time.monotonic()
                assert left > 0, f"no {what!r}: {self.last_lines()}"
                self._news.wait(min(left, 0.5))
        return found

    def last_lines(self, count=30):
        """Returns what it wrote last."""
        return "\n".join(self.lines[-count:])

    def send_signal(self, signum):
        """Sends a signal to all of its processes."""
        os.killpg(self._process.pid, signum)

    def close(self):
        """Ends it."""
        self._is_wanted = False
        if self._process is not None and self._process.poll() is None:
            self.send_signal(signal.SIGKILL)
        self._thread.join(10)


def start_cluster(
    places, command, *, commands=None, addresses=None, seen_by=None, most_restarts=0, **variables
):
    """Starts a command as every task of a cluster.

    Args:
        places: `"worker:0"` and so on to `lab.Host`.
        command: Arguments of Python.
        commands: By task, where that is not `command`.
        addresses: By task, where that is not its IPv4 address.
        seen_by: By task, addresses by task that are other ones in its own TF_CONFIG.
        most_restarts: See `LabTask`.
        variables: Added to the environment of each.

    Returns:
        `LabTask` by name.
    """
    ports = {task: PORT + number for number, task in enumerate(places)}
    addresses = addresses or {task: f"{host.address}:{ports[task]}" for task, host in places.items()}
    started = {}
    for task, host in places.items():
        jobs = {}
        for other, address in (addresses | (seen_by or {}).get(task, {})).items():
            jobs.setdefault(other.partition(":")[0], []).append(address)
        job, _, index = task.partition(":")
        config = {"cluster": jobs, "task": {"type": job, "index": int(index)}}
        own = {"TF_CONFIG": json.dumps(config), environment.CLUSTER_SECRET: SECRET, **variables}
        mine = (commands or {}).get(task, command)
        started[task] = LabTask(host, [sys.executable, *mine], own, most_restarts=most_restarts)
    return started
