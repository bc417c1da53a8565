"""Finds the line of the user's program at which each task is, for errors about tasks that take different paths."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import traceback
from collections.abc import Iterable, Sequence
from types import FrameType

from absl import logging

from tfdist_ext._src.base import package

_NOT_OF_USER = (os.path.dirname(os.__file__) + os.sep, package.ROOT, "<frozen")
_MAX_FRAMES = 3
_MAX_LENGTH = 1000
# A wait that is expected to be long has a long timeout, and is reported later.
_NOTICE_SECONDS, _NOTICE_SHARE_OF_TIMEOUT = 60.0, 0.1

REMEDY = (
    "Do not let the rank, the clock or unseeded random numbers decide which calls run, or when `fit` ends."
)


def line_in(frames: Iterable[tuple[FrameType, int]]) -> str:
    """Returns the user's innermost line and its callers, in a stack that starts with its innermost frame, or ""."""
    found = []
    for frame, number in frames:
        file = frame.f_code.co_filename
        if not file.startswith(_NOT_OF_USER) and "-packages" + os.sep not in file:
            found.append(f"{file}:{number}")
            if frame.f_code.co_name == "<module>" or len(found) == _MAX_FRAMES:
                break
    return f"{found[0]} (called from {', '.join(found[1:])})" if found[1:] else "".join(found)


def explain_mismatch(text: str, lines: str) -> str:
    """Adds the result of `Lines.compare`, if there is one, to the description of two different operations."""
    return f"{lines.lstrip()} {text} {REMEDY}" if lines else text


class Lines:
    """The latest known position of each task's main thread. Any thread may use it.

    Args:
        task_names: Names of all tasks.
        rank: This task.

    Attributes:
        are_exchanged: Whether the tasks ask each other. Set it only if each task is a process of this version.
    """

    def __init__(self, task_names: Sequence[str], rank: int):
        self.are_exchanged = False
        self._task_names, self._me = task_names, task_names[rank]
        self._last = ""
        self._of_peers: dict[str, str] = {}
        self._reported: set[str] = set()

    def remember(self, line: str | None = None) -> str:
        """Returns a line, by default the current one, and keeps it to report it once the program has ended."""
        line = _current() if line is None else line
        self._last = line or self._last
        return line

    def own(self) -> str:
        """Returns the position of this task as the predicate of a sentence, or "" if it is unknown."""
        if not self.are_exchanged:
            return ""
        if line := _current():
            return f"is at {line}"
        return self._last and f"has ended its program after {self._last}"

    def note(self, task: str, position: object) -> None:
        """Records what `own` returned on another task."""
        if isinstance(position, str):
            self._of_peers[task] = position[:_MAX_LENGTH]

    def compare(self, task: str) -> str:
        """Returns a sentence, after a space, with the positions of this task and another; "" if one is unknown."""
        positions = {self._me: self.own(), task: self._of_peers.get(task, "")}
        if not all(positions.values()):
            return ""
        first, second = (f"{name} {positions[name]}" for name in self._task_names if name in positions)
        return f" {first}, and {second}."

    def report_wait(self, task: str | None, waited_seconds: float, timeout_seconds: float) -> None:
        """Calls `log_wait` if the wait is unusually long."""
        if waited_seconds >= max(_NOTICE_SECONDS, _NOTICE_SHARE_OF_TIMEOUT * timeout_seconds):
            self.log_wait(task, waited_seconds, timeout_seconds)

    def log_wait(self, task: str | None, waited_seconds: float, timeout_seconds: float) -> None:
        """Logs a wait once for each pair of positions. `task` is None if the absent task is unknown."""
        own = self.own()
        positions = (task and self.compare(task)) or (own and f" It {own}.")
        if positions in self._reported:
            return
        self._reported.add(positions)
        text = (
            f"{self._me} has waited {waited_seconds:.0f} s for {task or 'the other workers'}, and times out after "
            f"{timeout_seconds:.0f} s.{positions}"
        )
        # A log handler may block, and the caller may hold the transport's lock.
        with contextlib.suppress(RuntimeError):  # Python starts no thread while it exits.
            threading.Thread(target=lambda: logging.warning("%s", text), daemon=True).start()


def _current() -> str:
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    return "" if frame is None else line_in(traceback.walk_stack(frame))
