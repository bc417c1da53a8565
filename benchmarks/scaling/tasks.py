"""Starts pinned training processes, and has them run rounds of steps."""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import queue
import re
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from typing import Any

from benchmarks.scaling.workloads import PREFIX

_DEADLINE_SECONDS = 240


def command(cores: Sequence[int], name: str, kind: str, *arguments: str) -> list[str]:
    """Returns the command of a task that is pinned to the first, the second or both available cores."""
    available = sorted(os.sched_getaffinity(0))
    pinned = ",".join(str(available[core % len(available)]) for core in cores)
    module = "benchmarks.scaling." + ("torch_task" if kind in ("torch", "ddp", "torchrec") else "keras_task")
    return ["taskset", "-c", pinned, sys.executable, "-m", module, name, kind, *arguments]


class Task:
    """A process that ends with `stack`, with an optional `TF_CONFIG`."""

    def __init__(
        self, stack: contextlib.ExitStack, arguments: Sequence[str], config: dict[str, Any] | None = None
    ):
        self._log = stack.enter_context(tempfile.TemporaryFile("w+"))
        environment = {**os.environ, **({"TF_CONFIG": json.dumps(config)} if config else {})}
        self._process: Any = subprocess.Popen(
            arguments,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            env=environment,
            text=True,
        )
        stack.callback(self._process.wait, _DEADLINE_SECONDS)
        stack.callback(self._process.kill)
        self._results: queue.Queue[dict[str, float] | None] = queue.Queue()
        threading.Thread(target=self._read, daemon=True).start()

    @property
    def pid(self) -> int:
        """The process ID."""
        return self._process.pid

    def _read(self) -> None:
        for line in self._process.stdout:
            if line.startswith(PREFIX):
                self._results.put(json.loads(line.removeprefix(PREFIX)))
        self._results.put(None)

    def request(self, steps: int) -> None:
        """Starts a round."""
        print(steps, file=self._process.stdin, flush=True)

    def result(self) -> dict[str, float]:
        """Returns the measurements per step of the next round, or raises `RuntimeError`."""
        with contextlib.suppress(queue.Empty):
            if result := self._results.get(timeout=_DEADLINE_SECONDS):
                return result
        self._log.seek(0)
        raise RuntimeError(
            f"`{' '.join(self._process.args)}` failed or timed out:\n{self._log.read()[-3000:]}"
        )

    def peak_megabytes(self) -> float:
        """Returns the peak resident memory so far."""
        status = pathlib.Path(f"/proc/{self._process.pid}/status").read_text()
        return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1024


def run_round(tasks: Sequence[Task], steps: int) -> dict[str, float]:
    """Runs a round on all tasks at once, and returns their mean measurements per step."""
    for task in tasks:
        task.request(steps)
    results = [task.result() for task in tasks]
    return {name: sum(result[name] for result in results) / len(results) for name in results[0]}
