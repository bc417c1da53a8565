"""Lets synchronous workers take turns in the code of a script, so that its file changes do not race.

A stretch is the code between two collectives outside Keras loops. The leader runs it while the others wait. Then they
run it, in the order of `turn_order`, and all meet for the collective. Having submitted that, they wait again.
"""

from __future__ import annotations

import contextlib
import json
import socket
import threading
from collections.abc import Iterator
from typing import Any

from tfdist_ext import compat, errors
from tfdist_ext.collectives import ProcessGroup
from tfdist_ext.collectives.future import StreamAbandoned
from tfdist_ext.scripts import turn_order
from tfdist_ext.scripts.file_changes import FileChanges

# A lost worker is noticed at once; this bounds only a script that hangs.
TIMEOUT_SECONDS = 24 * 3600.0
_EXIT_SECONDS = 60.0
_STREAM, _ORDERED_STREAM = "turns", "step"


class Turns:
    """One worker's part. It observes the operations of the group; see `OperationObserver`.

    Args:
        group: The workers.
    """

    def __init__(self, group: ProcessGroup):
        self._group = group
        self._lock = threading.RLock()
        self._num_loops = 0
        self._is_apart = self._is_over = False
        self._files = FileChanges(notices_writes=group.size > 2)
        names = group.all_gather_bytes(socket.gethostname().encode(), name="hosts", stream=_STREAM)
        self._hosts = [name.decode() for name in names]
        self._running: list[int] = []
        self._done: set[int] = set()
        self._has_settled = False
        self._calls_of_leader: list[str] = []
        group.observers.append(self)

    @property
    def is_repeating(self) -> bool:
        """Whether this worker is running code that the leader has run already."""
        return self._is_apart and self._group.rank > 0

    def part(self) -> None:
        """Starts a stretch, and returns when it is this worker's turn. All workers call it at the same point."""
        with self._lock:
            if self._is_over or self._is_apart or self._num_loops:
                return
            self._is_apart, self._running, self._done, self._has_settled = True, [0], set(), False
            self._calls_of_leader = []
            while self._is_apart and self._group.rank not in self._running:
                self._exchange({})
            if self._is_apart:
                self._files.begin(self._calls_of_leader)

    def meet(self) -> None:
        """Ends this worker's turn, if it has one, and returns when all workers have had theirs."""
        with self._lock:
            if not self._is_apart:
                return
            changed, calls = self._files.has_changes(), self._files.end()
            self._exchange({"changed": changed, "calls": [] if self._group.rank else calls})
            while self._is_apart:
                self._exchange({})

    def _exchange(self, own: dict[str, Any]) -> None:
        """Waits for the reports of the workers whose turn it is."""
        self._is_apart = False  # Also if this raises.
        try:
            reports = self._gather(own)
        except StreamAbandoned:
            self._is_over = True
            return
        if self._group.rank and "exit" in reports[0]:
            self._follow_exit(reports[0]["exit"])
        self._calls_of_leader = reports[0].get("calls", self._calls_of_leader)
        self._has_settled |= any(report.get("changed") is False for report in reports)
        self._done.update(self._running)
        self._running = turn_order.next_ranks(self._hosts, self._done, self._has_settled)
        self._is_apart = bool(self._running)

    def _gather(self, own: dict[str, Any]) -> list[dict[str, Any]]:
        future = self._group.submit_all_gather_bytes(
            json.dumps(own).encode(), name="script", stream=_STREAM, timeout_seconds=TIMEOUT_SECONDS
        )
        return [json.loads(report) for report in future.result()]

    @contextlib.contextmanager
    def together(self) -> Iterator[None]:
        """Runs a Keras loop on all workers at once. If it raises, they stay together until their next collective."""
        with self._lock:
            self.meet()
            self._num_loops += 1
        try:
            yield
        finally:
            with self._lock:
                self._num_loops -= 1
        self.part()

    def submitting(self, stream: str) -> None:
        """See `OperationObserver`. Background threads use other streams, and do not end a turn."""
        if self._is_apart and stream != _STREAM:
            if stream == _ORDERED_STREAM or threading.current_thread() is threading.main_thread():
                self.meet()

    def submitted(self, stream: str) -> None:
        """See `OperationObserver`. Only this stream has the same order on all workers."""
        if stream == _ORDERED_STREAM and not self._num_loops:
            self.part()

    def bypassing(self) -> None:
        """See `OperationObserver`."""
        if not self._num_loops:
            self.stop()

    def stop(self) -> None:
        """Lets all workers catch up, and then run at the same time for the rest of the script."""
        with self._lock:
            self.meet()
            if not self._is_over:
                self._is_over = True
                self._group.abandon(_STREAM)

    def exit(self, code: int) -> None:
        """Makes the other workers exit with the leader's code, without running the last stretch."""
        with self._lock, contextlib.suppress(errors.CollectiveError):
            if self._is_apart and not self._group.rank:
                self._is_apart, self._is_over = False, True
                self._gather({"exit": code})

    def _follow_exit(self, code: int) -> None:
        self._is_over = True
        if code:
            # A launcher may kill all tasks at the first failure. This raises once the leader has left.
            with contextlib.suppress(errors.CollectiveError):
                self._group.barrier("exit", _STREAM, _EXIT_SECONDS)
        compat.exit_without_unwinding(code)
