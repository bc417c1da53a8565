"""Shows the output of a job's tasks, and explains how the job failed."""

from __future__ import annotations

import collections
import os
import re
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from typing import BinaryIO

from tfdist_ext._src.cluster.lifecycle import elastic_launch
from tfdist_ext._src.tools.launch.supervision.children import Attachment
from tfdist_ext._src.tools.launch.supervision.decisions import ending
from tfdist_ext._src.tools.launch.supervision.messages import VICTIM_TRACEBACK, Messages, Shown
from tfdist_ext._src.tools.launch.supervision.output import LineAssembler, PrefixedPrinter, Printer

_LAUNCHER = "tfdist-ext"
# Tasks that start together normally wait this long for each other.
_BRIEF_WAIT = re.compile(rb"\[tfdist-ext\] waiting for .* \(\d s\)\n")


class _Forward:
    def __init__(self, write: Callable[[str, list[str]], None]):
        self.write = write


class Console:
    """Shows the lines of every task with its name; see `Messages` for standard error. Thread-safe.

    Args:
        hidden: Lines of standard error that begin like this are not shown.
        streams: Replacements for standard output and standard error.

    Attributes:
        printers: They take the lines of standard output and standard error.
        leader: The task whose output passes through unchanged, or None.
    """

    def __init__(
        self, hidden: re.Pattern[str] | None = None, streams: tuple[BinaryIO, BinaryIO] | None = None
    ):
        stdout, stderr = streams or (sys.stdout.buffer, sys.stderr.buffer)
        self.printers: tuple[Printer, Printer] = (_Forward(self._add_output), _Forward(self._add_errors))
        self.leader: str | None = None
        self._stdout = PrefixedPrinter(stdout, on_loss=self.say)
        self._stderr = PrefixedPrinter(stderr, hidden=hidden)
        self._messages = Messages()
        self._lock = threading.RLock()

    def begin_attempt(self, leader: str) -> None:
        """Prepares for the start of all tasks."""
        with self._lock:
            self._messages.restart()

    def attachment(self, name: str) -> Attachment | None:
        """Returns how to connect a task that is about to start, or None for two pipes that `printers` read."""
        return None

    def say(self, text: str) -> None:
        """Shows a line of the launcher."""
        self._show([(_LAUNCHER, text)])

    def narrate(self, text: str) -> None:
        """Shows a line of the launcher about a step that a single process would not have."""
        self.say(text)

    def close(self) -> None:
        """Releases what the tasks have shared."""

    def tick(self) -> None:
        """Shows the lines that have waited long enough."""
        with self._lock:
            self._show(self._messages.due(time.monotonic()))

    def stop(self) -> None:
        """Notes that the tasks are being stopped."""
        with self._lock:
            self._messages.stop()

    @property
    def is_saving(self) -> bool:
        """See `Messages`."""
        return self._messages.is_saving

    def is_survivor(self, name: str) -> bool:
        """Returns whether a task has begun to save after the loss of a peer."""
        return name in self._messages.survivors

    def is_victim(self, name: str) -> bool:
        """Returns whether the last error of a task only reports the failure of another."""
        with self._lock:
            return name in self._messages.errors and self._messages.errors[name].is_consequence

    def task_left(self, name: str) -> None:
        """Shows the remaining lines of a task that the job survives."""
        with self._lock:
            self._show(self._messages.release(name))
            self._messages.forget(name)

    def finish(self, names: list[str], was_interrupted: bool) -> None:
        """Shows the remaining lines of a job without a failure. An interruption needs one traceback at most."""
        with self._lock:
            if was_interrupted:
                names = [name for name in self._messages.errors if not self.is_victim(name)][:1]
            for name in [] if was_interrupted and self.leader else names:
                self._show(self._messages.release(name))

    def explain(self, name: str, code: int, is_final: bool, has_history: bool = False) -> None:
        """Shows why an attempt failed, with the cause last.

        Args:
            name: The first task that failed.
            code: Its return code.
            is_final: Whether the job ends.
            has_history: Whether the launcher has just listed the attempts.
        """
        with self._lock:
            cause = self._messages.cause(name, code)
            error, words = (
                self._messages.errors.get(cause),
                self._messages.last_words(cause, time.monotonic()),
            )
            if (
                name == cause == self.leader
                and code > 0
                and not has_history
                and not (error and error.is_held)
            ):
                return
            lines = self._messages.release(cause)
            heading = [(_LAUNCHER, f"first failure: {name} {ending(code)}")]
            if not is_final and not self.leader:
                heading = []
            if code < 0 or not words:
                self._show(lines + heading)
            else:
                last = [(cause, line) for line in words]
                self._show(heading + lines + ([] if last[-1] in lines or not is_final else last))

    def _add_output(self, name: str, lines: list[str]) -> None:
        if lines:
            self._stdout.write(name, lines)

    def _add_errors(self, name: str, lines: list[str]) -> None:
        with self._lock:
            self._show(self._messages.add(name, lines, time.monotonic()))

    def _show(self, shown: Shown) -> None:
        for name, line in shown:
            self._stderr.write(name, [line])


class OneProcessConsole(Console):
    """Makes a job read like one process: the leader's output passes through, and the others add what it lacks.

    Args:
        can_change_leader: Whether another task can take over; see `elastic_launch.LEADER_MARK`.
        streams: See `Console`.
    """

    def __init__(self, can_change_leader: bool, streams: tuple[BinaryIO, BinaryIO] | None = None):
        super().__init__(streams=streams)
        self._messages = Messages(as_one_process=True)
        self._can_change_leader = can_change_leader
        self._assemblers: dict[str, LineAssembler] = collections.defaultdict(
            lambda: LineAssembler(keeps_progress_bars=False)
        )
        self._leader_lines = LineAssembler()
        self._is_one_file = _is_one_file()
        self._is_merged = self._is_one_file and not can_change_leader
        self._is_within_line = False
        self._first_leader: str | None = None
        self._input_record = tempfile.TemporaryFile()  # noqa: SIM115

    def begin_attempt(self, leader: str) -> None:
        """See `Console`."""
        super().begin_attempt(leader)
        self.leader = self._first_leader = leader

    def attachment(self, name: str) -> Attachment:
        """See `Console`. One channel for both streams keeps their order where the user sees them together."""
        is_leader = name == self._first_leader
        may_lead = is_leader or self._can_change_leader
        return Attachment(
            take=lambda descriptor, data: self._take(name, descriptor, data),
            input_record=self._input_record.fileno(),
            reads_input=name == self._first_leader,
            is_merged=is_leader and self._is_merged,
            terminals=[descriptor for descriptor in (1, 2) if may_lead and os.isatty(descriptor)],
        )

    def narrate(self, text: str) -> None:
        """See `Console`."""

    def close(self) -> None:
        """See `Console`."""
        self._input_record.close()

    def task_left(self, name: str) -> None:
        """See `Console`."""
        super().task_left(name)
        if name == self.leader:
            self.leader = _LAUNCHER  # No task leads until one announces it.

    def _take(self, name: str, descriptor: int, data: bytes) -> bool:
        if elastic_launch.LEADER_MARK in data:
            before, _, data = data.rpartition(elastic_launch.LEADER_MARK)
            self._take(name, descriptor, before.replace(elastic_launch.LEADER_MARK, b""))
            with self._lock:
                if name != self.leader:
                    self._show(self._messages.release(name))
                self.leader = name
        if descriptor == 2 and data and not (data := _BRIEF_WAIT.sub(b"", data)):
            return True
        if name != self.leader:
            if descriptor == 2:
                assembler = self._assemblers[name]
                self._add_errors(name, assembler.feed(data) if data else assembler.finish())
            return True
        printer = self._stdout if descriptor == 1 else self._stderr
        if descriptor == 1 and not self._is_one_file:
            printer.write_bytes(data)  # Without the lock, because a pager can block this for long.
            return not printer.has_lost_reader
        with self._lock:
            if descriptor == 2 and (found := VICTIM_TRACEBACK.search(data)):
                self._add_errors(name, LineAssembler().feed(found[0]))
                data = data[: found.start()] + data[found.end() :]
            printer.write_bytes(data)
            self._is_within_line = not data.endswith(b"\n") if data else self._is_within_line
            if descriptor == 2:
                self._messages.add_shown(name, self._leader_lines.feed(data), time.monotonic())
        return not printer.has_lost_reader

    def _show(self, shown: Shown) -> None:
        with self._lock:
            if shown and self._is_within_line:
                self._is_within_line = False
                self._stderr.write_bytes(b"\n")
            super()._show(shown)


def _is_one_file() -> bool:
    """Returns whether standard output and standard error are the same terminal, pipe or file."""
    try:
        return os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except (OSError, ValueError):
        return False
