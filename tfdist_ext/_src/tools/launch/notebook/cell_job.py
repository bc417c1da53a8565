"""Supervises a job while a cell shows its output and waits for an interrupt.

The supervisor runs on its own thread, where it installs no signal handlers and `KeyboardInterrupt` cannot reach it.
The calling thread prints the output, because Jupyter assigns output to cells by thread.
"""

from __future__ import annotations

import codecs
import concurrent.futures
import contextlib
import dataclasses
import functools
import io
import math
import pathlib
import queue
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.supervision.children import Attachment
from tfdist_ext._src.tools.launch.supervision.console import OneProcessConsole
from tfdist_ext._src.tools.launch.supervision.decisions import JobDecisions, Rules
from tfdist_ext._src.tools.launch.supervision.supervisor import Supervisor

GRACE_SECONDS = 30.0
_KILL_SECONDS = 10.0
_POLL_SECONDS = 0.1


def run(
    command: Sequence[str], plan: Callable[[int], Mapping[Task, Mapping[str, str]]], directory: pathlib.Path
) -> tuple[str, int] | None:
    """Runs a job, and returns the name and return code of the first task that failed, if any.

    Raises:
        KeyboardInterrupt: The job was interrupted, and its tasks have ended.
    """
    console = _CellConsole()
    supervisor = _Supervisor(
        command, plan, rules=Rules(grace_seconds=GRACE_SECONDS), console=console, scratch_dir=directory
    )
    job: concurrent.futures.Future[int] = concurrent.futures.Future()

    def supervise() -> None:
        try:
            job.set_result(supervisor.run())
        except BaseException as error:
            job.set_exception(error)

    def follow(seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while not job.done() and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
            console.print_pending()
        console.print_pending()

    try:
        threading.Thread(target=supervise, name="tfdist_ext-supervisor", daemon=True).start()
        follow(math.inf)
    except KeyboardInterrupt:
        with contextlib.suppress(KeyboardInterrupt):
            supervisor.interrupt(signal.SIGTERM)
            console.say(f"stopping; the tasks have {GRACE_SECONDS:g} s to save. Interrupt again to kill them")
            follow(GRACE_SECONDS)
        raise KeyboardInterrupt from None
    finally:
        supervisor.interrupt(signal.SIGKILL)
        concurrent.futures.wait([job], _KILL_SECONDS)
    job.result(timeout=0)
    return console.failure


class _Decisions(JobDecisions):
    """Treats the workers of parameter servers like synchronous ones, so that their errors end the job."""

    def _role_of(self, task: Task) -> outcome.Role:
        return outcome.role_of(task.type, has_ps=self._has_ps and task.type != "worker")


class _Supervisor(Supervisor):
    def _new_decisions(self) -> JobDecisions:
        return _Decisions(list(self._environments), self._rules)


class _TextSink(io.BytesIO):
    """Decodes UTF-8 that arrives in arbitrary pieces, and passes the text on."""

    def __init__(self, take: Callable[[str], None]):
        self._take = take
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def write(self, data: Any) -> int:
        self._take(self._decoder.decode(data))
        return len(data)


class _CellConsole(OneProcessConsole):
    """Queues the output for the calling thread, and records a failure instead of printing it."""

    def __init__(self) -> None:
        self.failure: tuple[str, int] | None = None
        self._pending: queue.SimpleQueue[tuple[int, str]] = queue.SimpleQueue()
        stdout, stderr = (_TextSink(functools.partial(self._enqueue, descriptor)) for descriptor in (1, 2))
        super().__init__(can_change_leader=False, streams=(stdout, stderr))
        # The cell shows both streams together, but keeps them apart.
        self._is_one_file, self._is_merged = True, False

    def attachment(self, name: str) -> Attachment:
        # The kernel's descriptors belong to the terminal of the notebook server.
        return dataclasses.replace(super().attachment(name), reads_input=False, terminals=())

    def explain(self, name: str, code: int, is_final: bool, has_history: bool = False) -> None:
        self.failure = name, code
        if code not in outcome.CONSEQUENCE_CODES:
            self.task_left(name)

    def print_pending(self) -> None:
        for _ in range(count := self._pending.qsize()):
            descriptor, text = self._pending.get_nowait()
            (sys.stdout if descriptor == 1 else sys.stderr).write(text)
        if count:
            sys.stdout.flush()
            sys.stderr.flush()

    def _enqueue(self, descriptor: int, text: str) -> None:
        self._pending.put((descriptor, text))
