"""Decides which lines of the tasks' standard error are shown, and when. Pure.

- A message that several tasks print is shown once. One that a task repeats is repeated.
- A traceback waits until its task has exited or has evidently survived it, because only then is it known whether it is
  the cause of a failure or a consequence.
- Once the job is stopping, the tasks share a few more lines.
"""

from __future__ import annotations

import collections
import dataclasses
import re
from collections.abc import Iterator, Sequence

from tfdist_ext._src.base import process_exit
from tfdist_ext._src.tools.launch.supervision import native_logs

HOLD_SECONDS = 5.0
_MAX_HELD_LINES = 2000
_MAX_REMEMBERED = 20_000
_MAX_SUMMARY_LINES = 8
_LINES_WHILE_STOPPING = 5
# Long enough for a task to exit and for the others to be stopped.
_LAST_WORDS_SECONDS = 30.0

_PYTHON_WARNING = r"\S.*:\d+: \w*Warning: "
_LOGGED = (
    rf"{native_logs.HEADER}|[WE]\d{{4}} [\d:.]+ +\d+ \S+:\d+\] |(?:INFO|WARNING|ERROR):(?:absl|tensorflow):"
    r"|\[tfdist-ext\] "
)
_LIBRARY_MESSAGE = re.compile(rf"{_LOGGED}|{_PYTHON_WARNING}")
_WITHIN_LINE = re.compile(rf"{_LOGGED}|/\S+:\d+: \w*Warning: ")
_TRACEBACK = re.compile(r"(?:.*(?=Traceback))?(?:Traceback \(most recent call last\):)$")
_SERVER_EXIT = r"\[tfdist-ext\] \S+ ends with exit code "
_PEER_ERROR = r"tfdist_ext\.errors\.(?:PeerLost|PeerInput|ParameterServerLost|WorkersLost)Error: "
_CONSEQUENCE = re.compile(rf"{_PEER_ERROR}|{_SERVER_EXIT}.*chief")
# The whole traceback of an error that only reports the failure of another task.
VICTIM_TRACEBACK = re.compile(
    rf"Traceback \(most recent call last\):\n(?:[ ^~].*\n)*{_PEER_ERROR}.*\n".encode()
)
_VARYING = re.compile(
    r"(?<=^[IWEF])\d{4} [\d:.]+ +\d+|\d{4}-\d\d-\d\d|\d\d?:\d\d:\d\d(?:[.,]\d+)?|\b\d{10}\.\d+|\b0x[0-9a-f]{6,}"
    r"|\b\d+(?:\.\d+)? ?(?:[mu]?s|sec|seconds)\b|(?i:\b(?:pid|process)\W{1,3}\d+)"
)

# The name of a task, and a line.
Shown = list[tuple[str, str]]


@dataclasses.dataclass
class Error:
    """A traceback, with the lines that followed it."""

    lines: list[str]
    time: float
    is_held: bool = True

    @property
    def summary(self) -> list[str]:
        """The type and message of the last exception."""
        # A message can quote further tracebacks, but only a chained exception follows a sentence about the above.
        start = max((i for i, line in enumerate(self.lines) if "above exception" in line), default=-1) + 1
        rest = [line for line in self.lines[start:] if line.strip()]
        first = next(
            (i for i, line in enumerate(rest) if line[0] not in " ^~" and not _TRACEBACK.match(line)), 0
        )
        rest = rest[first:]
        return rest if len(rest) <= _MAX_SUMMARY_LINES else [rest[0], "...", *rest[2 - _MAX_SUMMARY_LINES :]]

    @property
    def is_consequence(self) -> bool:
        """Whether it only reports that another task has failed."""
        return any(_CONSEQUENCE.match(line) for line in self.summary[:1])


class Messages:
    """The standard error of all tasks of a job. Methods return the lines to show now.

    Args:
        as_one_process: Whether every line counts as a message, and waits for the leader to print it too. Otherwise
            only the warnings and log records of libraries do, and nothing but tracebacks waits.

    Attributes:
        errors: The error with which the output of each task ends so far, oldest first.
        is_saving: Whether a task has deferred Ctrl-C in order to save.
        survivors: The tasks that have begun to save after the loss of a peer.
    """

    def __init__(self, as_one_process: bool = False):
        self.errors: dict[str, Error] = {}
        self.is_saving = False
        self.survivors: set[str] = set()
        self._last_words: dict[str, tuple[str, float]] = {}
        self._as_one_process = as_one_process
        self._counts: collections.OrderedDict[str, collections.Counter[str]] = collections.OrderedDict()
        self._waiting: collections.deque[tuple[float, str, list[str]]] = collections.deque()
        self._num_exits: collections.Counter[str] = collections.Counter()
        self._lines_left: int | None = None

    def add(self, name: str, lines: Sequence[str], time: float) -> Shown:
        """Takes lines of a task."""
        shown = []
        self._note_saves(name, lines)
        for message in _split(lines):
            if self._joins_error(name, message, time, is_held=True):
                continue
            if self._as_one_process:
                self._waiting.append((time, name, message))
            elif not _LIBRARY_MESSAGE.match(message[0]) or self._is_new(name, message):
                shown += self._within_limit(name, message)
        return shown

    def add_shown(self, name: str, lines: Sequence[str], time: float) -> None:
        """Takes lines that the user has seen already."""
        self._note_saves(name, lines)
        for line in lines:
            # A message can start behind a progress bar.
            found = None if _LIBRARY_MESSAGE.match(line) else _WITHIN_LINE.search(line)
            self._is_new(name, [line[found.start() :] if found else line])
        for message in _split(lines):
            self._joins_error(name, message, time, is_held=False)

    def _note_saves(self, name: str, lines: Sequence[str]) -> None:
        self.is_saving |= any(process_exit.DEFERRED_INTERRUPT in line for line in lines)
        if any(process_exit.SAVING_ALONE in line for line in lines):
            self.survivors.add(name)

    def due(self, time: float) -> Shown:
        """Releases what has waited long enough."""
        shown: Shown = []
        if self._lines_left is not None:
            return shown
        while self._waiting and time - self._waiting[0][0] >= HOLD_SECONDS:
            shown += self._unseen(*self._waiting.popleft()[1:])
        for name, error in self.errors.items():
            # A task that only reports another's failure is about to exit, which can take long on a busy machine.
            hold_seconds = _LAST_WORDS_SECONDS if error.is_consequence else HOLD_SECONDS
            if time - error.time >= hold_seconds or len(error.lines) > _MAX_HELD_LINES:
                shown += self.release(name)
        return shown

    def release(self, name: str) -> Shown:
        """Releases the lines of one task. Its traceback is left out if another task has shown the same."""
        own = [message for _, task, message in self._waiting if task == name]
        self._waiting = collections.deque(entry for entry in self._waiting if entry[1] != name)
        shown = [line for message in own for line in self._unseen(name, message)]
        error = self.errors.get(name)
        if error is not None and error.is_held:
            error.is_held = False
            if self._is_first(error):
                shown += [(name, line) for line in error.lines]
            elif self._is_new(name, error.summary[:1]):
                shown += [(name, line) for line in error.summary]
        return shown

    def stop(self) -> None:
        """Notes that the tasks are being stopped."""
        if self._lines_left is None:
            self._lines_left = _LINES_WHILE_STOPPING

    def forget(self, name: str) -> None:
        """Drops the error of a task that has left. What its successor repeats is not shown again."""
        self._num_exits[name] += 1
        self._drop_error(name)

    def _drop_error(self, name: str) -> None:
        self.errors.pop(name, None)
        self._last_words.pop(name, None)

    def restart(self) -> None:
        """Drops what the previous attempt has left."""
        self.errors.clear()
        self._last_words.clear()
        self._waiting.clear()
        self.is_saving, self.survivors = False, set()
        self._lines_left = None

    def cause(self, name: str, code: int) -> str:
        """Returns the task whose error explains why this one ended with a return code."""
        error = self.errors.get(name)
        # A program can catch the loss of a peer, and then exit or raise an error of its own.
        if code < 0 or (error is not None and not any(map(_CONSEQUENCE.match, error.lines))):
            return name
        for task, other in self.errors.items():
            is_recent = error is not None and abs(error.time - other.time) < _LAST_WORDS_SECONDS
            if task != name and not other.is_consequence and (other.is_held or is_recent):
                return task
        return name

    def last_words(self, name: str, time: float) -> list[str]:
        """Returns what a task gave as the reason for its exit: an exception, or a line such as that of `sys.exit`."""
        if name in self.errors:
            return self.errors[name].summary
        line, written_at = self._last_words.get(name, ("", time))
        return [line] if line and time - written_at < _LAST_WORDS_SECONDS else []

    def _joins_error(self, name: str, message: list[str], time: float, is_held: bool) -> bool:
        error, first = self.errors.get(name), message[0]
        is_server_exit = re.match(_SERVER_EXIT, first)
        if _LIBRARY_MESSAGE.match(first) and not is_server_exit:
            return False
        if error is not None and error.is_held == is_held and (is_held or time - error.time < HOLD_SECONDS):
            error.lines += message
            return True
        if error is not None and error.is_held:
            return False
        self._drop_error(name)
        if is_server_exit or _TRACEBACK.match(first):
            self.errors[name] = Error(list(message), time, is_held)
            return True
        if first.strip():
            self._last_words[name] = first, time
        return False

    def _is_first(self, error: Error) -> bool:
        """Returns whether no traceback with these frames was shown before, and counts its message."""
        frames = [line for line in error.lines if line.startswith("  File ")]
        name = next(task for task, one in self.errors.items() if one is error)
        was_shown = any(
            other is not error and not other.is_held and set(frames) <= set(other.lines)
            for other in self.errors.values()
        )
        key = "\n".join(frames)
        is_first = bool(frames) and not was_shown and key not in self._counts
        self._is_new(name, [key], normalize=False)
        if is_first:
            self._is_new(name, error.summary[:1])
        return is_first

    def _unseen(self, name: str, message: list[str]) -> Shown:
        return self._within_limit(name, [line for line in message if self._is_new(name, [line]) and line])

    def _is_new(self, name: str, message: Sequence[str], normalize: bool = True) -> bool:
        """Counts a message, and returns whether this task has now printed it more often than any other."""
        key = "\n".join(message)
        key = _VARYING.sub("", key) if normalize else key
        counts = self._counts.setdefault(key, collections.Counter())
        self._counts.move_to_end(key)
        if len(self._counts) > _MAX_REMEMBERED:
            self._counts.popitem(last=False)
        process = f"{name} {self._num_exits[name]}"
        is_new = counts[process] == max(counts.values(), default=0)
        counts[process] += 1
        return is_new

    def _within_limit(self, name: str, lines: list[str]) -> Shown:
        if self._lines_left is not None:
            lines = lines[: self._lines_left]
            self._lines_left -= len(lines)
        return [(name, line) for line in lines]


def _split(lines: Sequence[str]) -> Iterator[list[str]]:
    """Groups each message of a library with its further lines. Every other line is a group of its own."""
    start = 0
    while start < len(lines):
        end = start + 1
        if re.match(_PYTHON_WARNING, lines[start]):
            # The text of a warning can have several lines. The indented source line follows it.
            for index in range(end, min(end + 12, len(lines))):
                if _LIBRARY_MESSAGE.match(lines[index]) or _TRACEBACK.match(lines[index]):
                    break
                if lines[index].startswith("  "):
                    end = index
                    break
        if _LIBRARY_MESSAGE.match(lines[start]):
            while end < len(lines) and lines[end].startswith((" ", "\t")):
                end += 1
        yield list(lines[start:end])
        start = end
