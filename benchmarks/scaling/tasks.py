"""Starts pinned training processes, and has them run rounds of steps."""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import queue
import re
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks.scaling.workloads import PREFIX
from tfdist_ext._src.tools.launch.jobs import mpi

_DEADLINE_SECONDS = 240


def command(cores: Sequence[int], name: str, kind: str, *arguments: str) -> list[str]:
    """Returns the command of a task that is pinned to the first, the second or both available cores."""
    available = sorted(os.sched_getaffinity(0))
    pinned = ",".join(str(available[core % len(available)]) for core in cores)
    module = "benchmarks.scaling." + ("torch_task" if kind in ("torch", "ddp", "torchrec") else "keras_task")
    return ["taskset", "-c", pinned, sys.executable, "-m", module, name, kind, *arguments]


class Task:
    """A process that ends with `stack`, with an optional `TF_CONFIG` and other variables."""

    deadline_seconds = _DEADLINE_SECONDS

    def __init__(
        self,
        stack: contextlib.ExitStack,
        arguments: Sequence[str],
        config: dict[str, Any] | None = None,
        variables: Mapping[str, str] | None = None,
    ):
        self._log = stack.enter_context(tempfile.TemporaryFile("w+"))
        self._process: Any = subprocess.Popen(
            arguments,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            env={**os.environ, **(variables or {}), **({"TF_CONFIG": json.dumps(config)} if config else {})},
            text=True,
        )
        stack.callback(self._process.wait, _DEADLINE_SECONDS)
        stack.callback(self._end)
        self._results: queue.Queue[dict[str, float] | None] = queue.Queue()
        threading.Thread(target=self._read, daemon=True).start()

    @property
    def pids(self) -> list[int]:
        """The IDs of the process and its descendants."""
        return _family(self._process.pid)

    def _end(self) -> None:
        for pid in self.pids if self._process.poll() is None else []:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def _read(self) -> None:
        for line in self._process.stdout:
            if line.startswith(PREFIX):
                self._results.put(json.loads(line.removeprefix(PREFIX)))
        self._results.put(None)

    def request(self, steps: int | str) -> None:
        """Starts a round."""
        print(steps, file=self._process.stdin, flush=True)

    def result(self) -> dict[str, float]:
        """Returns the measurements per step of the next round, or raises `RuntimeError`."""
        with contextlib.suppress(queue.Empty):
            if result := self._results.get(timeout=self.deadline_seconds):
                return result
        self._log.seek(0)
        raise RuntimeError(
            f"`{' '.join(self._process.args)}` failed or timed out:\n{self._log.read()[-3000:]}"
        )


class Ranks(Task):
    """Two MPI ranks. Only the first has a standard input, so it copies the requests to the pipe at `path`."""

    def __init__(
        self,
        stack: contextlib.ExitStack,
        commands: Sequence[Sequence[str]],
        path: str,
        variables: Mapping[str, str],
    ):
        os.mkfifo(path)
        first = ["-n", "1", "sh", "-c", 'tee "$0" | "$@"', path, *commands[0]]
        second = ["-n", "1", "sh", "-c", 'exec "$@" <"$0"', path, *commands[1]]
        super().__init__(stack, [mpi.find_mpiexec(), *first, ":", *second], None, {**mpi.LOCAL, **variables})

    def result(self) -> dict[str, float]:
        """Returns the mean of both ranks."""
        return _mean([super().result(), super().result()])


def run_round(tasks: Sequence[Task], steps: int | str) -> dict[str, float]:
    """Runs a round on all tasks at once, and returns their mean measurements per step."""
    for task in tasks:
        task.request(steps)
    return _mean([task.result() for task in tasks])


def _mean(results: Sequence[Mapping[str, float]]) -> dict[str, float]:
    return {name: sum(result[name] for result in results) / len(results) for name in results[0]}


def peak_megabytes(tasks: Sequence[Task]) -> float:
    """Returns the highest peak of resident memory so far, of the tasks and their children."""
    statuses = (pathlib.Path(f"/proc/{pid}/status").read_text() for task in tasks for pid in task.pids)
    return max(int(peak) for status in statuses for peak in re.findall(r"VmHWM:\s*(\d+)", status)) / 1024


def _family(pid: int) -> list[int]:
    members = [pid]
    for path in pathlib.Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # The process has ended.
            if int(path.read_text().rpartition(")")[2].split()[1]) == pid:
                members += _family(int(path.parent.name))
    return members
