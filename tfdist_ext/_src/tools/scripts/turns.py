"""Lets synchronous workers take turns in the code of a script, so that it changes its files once.

A stretch is the code between two collectives outside Keras loops. The leader runs it while the others wait. Then they
run it, in the order of `turn_order`, and all meet for the collective. Having submitted that, they wait again.
The callbacks of an epoch are a stretch too, in which a worker waits only once it uses a file.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import logging as python_logging
import multiprocessing
import os
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from typing import Any

import psutil
from absl import logging

from tfdist_ext._src.base import errors, process_exit
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.lifecycle import task_exit
from tfdist_ext._src.collectives.future import StreamAbandoned
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.collectives.stand_in import StandIn
from tfdist_ext._src.synchronous import leader_first
from tfdist_ext._src.tools.scripts import turn_order
from tfdist_ext._src.tools.scripts.files import call_sites, installation, ranks, transfer
from tfdist_ext._src.tools.scripts.files.disks import Disks
from tfdist_ext._src.tools.scripts.files.outcomes import Outcome
from tfdist_ext._src.tools.scripts.files.recording import Record
from tfdist_ext._src.tools.scripts.files.scratch import Scratch
from tfdist_ext._src.tools.scripts.files.view import REMEDY, View, observing

# A lost worker is noticed at once; this bounds only a script that hangs.
TIMEOUT_SECONDS = 24 * 3600.0
NOTICE_SECONDS = 60.0
_EXIT_SECONDS = 60.0
_LATE_POST_SECONDS = 10.0
_STREAM, _ORDERED_STREAM = "turns", "step"
# The cause of a meeting is this or a stream.
_END = "end of the callbacks"


class Turns:
    """One worker's part. It observes the operations of the group, and is the `Peers` of its files.

    Args:
        group: The workers.

    Attributes:
        files: This worker's files.
        is_in_callbacks: Whether `in_callbacks` is running.
        has_changed_files: Whether the script has done more than create directories outside of callbacks.
    """

    def __init__(self, group: ProcessGroup):
        self._group = group
        self._lock = threading.RLock()
        self._is_in_loop = self.is_in_callbacks = False
        self._is_apart = self._is_pending = self._has_settled = self.has_changed_files = False
        self._is_over = isinstance(group, StandIn)
        self._running: list[int] = []
        self._done: set[int] = set()
        self._causes: set[str] = set()
        self._records: dict[int, Record] = {}
        self._began_at, self._written_bytes = time.monotonic(), _written_bytes()
        self.files = View(Disks.discover(group.rank, self._gather), Scratch(), self)
        installation.install(self.files)
        process_exit.register(process_exit.Stage.CLOSE, self.files.close)
        leader_first.contexts.append(functools.partial(self.files.within, "direct"))
        group.observers.append(self)

    def start_over(self) -> None:
        """Resumes the turns between two stretches, once the group has a new worker. All workers call it."""
        with observing(False):
            self._is_over, self._running = False, []
            self.files.disks = Disks.discover(self._group.rank, self._gather)

    def part(self) -> None:
        """Starts a stretch, and returns when it is this worker's turn. All workers call it at the same point."""
        with self._lock:
            if self._is_over or self._is_apart or self._is_in_loop:
                return
            self._is_apart = self._is_pending = True
            self._running, self._done, self._has_settled = [0], set(), False
            # Native code finds private directories only during the turn.
            if not (self.is_in_callbacks and self._group.rank) or self.files.overlay:
                self.await_turn()

    def await_turn(self) -> None:
        """See `Peers`."""
        # Another thread may hold the lock while the worker exits, and exit handlers may wait for this one.
        while self._is_pending:
            if self._lock.acquire(timeout=0.1):
                try:
                    self._begin_turn()
                finally:
                    self._is_pending = False
                    self._lock.release()

    def _begin_turn(self) -> None:
        with observing(False):
            while self._is_pending and self._is_apart and self._group.rank not in self._running:
                self._exchange({})
            if self._is_pending and self._is_apart:
                self.files.begin(self._records, is_alone=len(self._running) == 1)
                self._began_at = time.monotonic()
                self._written_bytes = _written_bytes() if self._group.size > 2 else None

    def meet(self, cause: str = "") -> None:
        """Ends this worker's turn, if it has one, and returns when all workers have had theirs."""
        with self._lock, observing(False):
            self.await_turn()
            if not self._is_apart:
                return
            has_written = self._written_bytes is None or self._written_bytes != _written_bytes()
            record, seconds = self.files.end(), time.monotonic() - self._began_at
            report: dict[str, Any] = {"changed": bool(has_written or record or self.files.overlay)}
            report["cause"] = cause
            if record is not None:
                report["has_files"] = not (self.is_in_callbacks or all(map(os.path.isdir, record["changed"])))
                report.update(record=record, sizes=transfer.needed_elsewhere(self.files, record))
            self._exchange(report)
            while self._is_apart:
                self._exchange({}, seconds)
            causes, self._causes, self._records = self._causes, set(), {}
            self.files.end_stretch()
            self._is_over |= _END in causes and len(causes) > 1  # Later stretches would not match.
            if causes >= {_END, _ORDERED_STREAM}:
                raise errors.ConfigurationMismatchError(
                    "A callback communicates on some workers only, for example by creating a variable. Make the same "
                    "calls on all workers."
                )

    def _exchange(self, own: dict[str, Any], expected_seconds: float = 0.0) -> None:
        """Waits for the reports of the workers whose turn it is."""
        self._is_apart = False  # Also if this raises.
        try:
            reports = self._gather(own, expected_seconds)
        except StreamAbandoned:
            self._is_over = True
            return
        if self._group.rank and "exit" in reports[0]:
            self._follow_exit(reports[0]["exit"])
        for rank, report in enumerate(reports):
            if "record" in report:
                self._records[rank] = report["record"]
                broadcast = functools.partial(self._broadcast, rank)
                transfer.distribute(self.files, rank, report["record"], report["sizes"], broadcast)
        self.has_changed_files |= any(report.get("has_files") for report in reports)
        self._has_settled |= any(report.get("changed") is False for report in reports)
        self._causes.update(report["cause"] for report in reports if "cause" in report)
        self._done.update(self._running)
        self._running = turn_order.next_ranks(self.files.disks.groups, self._done, self._has_settled)
        self._is_apart = bool(self._running)

    def _broadcast(self, rank: int, data: bytes) -> bytes:
        return self._group.all_gather_bytes(data, name="script/files", stream=_STREAM)[rank]

    def _gather(self, own: Any, expected_seconds: float = 0.0) -> list[Any]:
        future = self._group.submit_all_gather_bytes(
            json.dumps(own).encode(), name="script", stream=_STREAM, timeout_seconds=TIMEOUT_SECONDS
        )
        began_at, seconds = time.monotonic(), NOTICE_SECONDS + expected_seconds
        if self._group.rank == 0 and self._running == [0]:
            # The others should be waiting already. One that is not, such as in a callback, cannot report that.
            try:
                future.result(seconds)
            except errors.CollectiveTimeoutError as error:
                self._group.lines.log_wait(error.task, seconds, TIMEOUT_SECONDS)
        # One worker reports for all that wait.
        while self._running and self._group.rank == int(0 in self._running) and not future.done():
            with contextlib.suppress(errors.CollectiveError):
                future.result(seconds)
            if not future.done():
                self._report_wait(time.monotonic() - began_at)
                seconds *= 4
        return [json.loads(report) for report in future.result()]

    def _report_wait(self, seconds: float) -> None:
        names, line = self._group.task_names, call_sites.line_in(traceback.walk_stack(sys._getframe()))
        if self._group.rank:
            reason = f"runs the script {f'after {line} ' if line else ''}first."
        else:
            reason = (
                f"repeats the script up to {line or 'here'}. That code may be blocked by something that the leader "
                "holds, such as a lock in a database; see docs/guides/scripts.md#other-side-effects."
            )
        awaited = " or ".join(names[rank] for rank in self._running[:8])
        arguments = "%s has waited %.0f s for %s, which %s", names[self._group.rank], seconds, awaited, reason
        # A thread of the script may hold the lock of a log handler while it waits for the turn.
        with contextlib.suppress(RuntimeError):  # Python starts no thread while it exits.
            threading.Thread(target=logging.warning, args=arguments, daemon=True).start()

    def post(self, key: str, outcome: Outcome | None) -> None:
        """See `Peers`."""
        self._group.post_notice(_notice_key(key), json.dumps(outcome).encode())

    def take(self, key: str, seconds: float | None = None) -> Outcome | None:
        """See `Peers`. A third worker that has gone on ends a wait, although the notice may be in flight."""
        payload = self._group.take_notice(_notice_key(key), TIMEOUT_SECONDS if seconds is None else 0)
        deadline = time.monotonic() + (_LATE_POST_SECONDS if seconds is None else seconds)
        while payload is None and time.monotonic() < deadline:
            if self._group.departed_tasks or isinstance(self._group.last_failure, errors.PeerLostError):
                deadline = min(deadline, time.monotonic() + _LATE_POST_SECONDS)
            elif self._group.interrupted_tasks:  # The wait does not run out during an outage.
                deadline = max(deadline, time.monotonic() + _LATE_POST_SECONDS)
            time.sleep(0.01)
            payload = self._group.take_notice(_notice_key(key), 0)
        return None if payload is None else json.loads(payload)

    @contextlib.contextmanager
    def together(self) -> Iterator[None]:
        """Runs a Keras loop on all workers at once. If it raises, they stay together until their next collective."""
        with self._lock:
            self.meet()
            was_in_loop, self._is_in_loop = self._is_in_loop, True
        try:
            with self.files.within("loop"):
                yield
        finally:
            self._is_in_loop = was_in_loop
        self.part()

    @contextlib.contextmanager
    def in_callbacks(self) -> Iterator[None]:
        """Takes turns within `together`."""
        self._is_in_loop, self.is_in_callbacks = False, True
        try:
            self.part()
            yield
        except BaseException:
            # All workers may have raised, to stop a trial for example, and the script may continue.
            with contextlib.suppress(errors.TfdistError):
                self.meet(_END)
            raise
        else:
            self.meet(_END)
        finally:
            self._is_in_loop, self.is_in_callbacks = True, False

    def submitting(self, stream: str) -> None:
        """See `OperationObserver`. Background threads use other streams, and do not end a turn."""
        if (self._is_apart or self._is_pending) and stream != _STREAM:
            if stream == _ORDERED_STREAM or threading.current_thread() is threading.main_thread():
                self.meet(stream)

    def submitted(self, stream: str) -> None:
        """See `OperationObserver`. Only this stream has the same order on all workers."""
        if stream == _ORDERED_STREAM and not self._is_in_loop:
            self.part()

    def bypassing(self) -> None:
        """See `OperationObserver`."""
        if not self._is_in_loop:
            self.stop()

    def stop(self) -> None:
        """Lets all workers catch up, and then run at the same time for the rest of the script."""
        with self._lock:
            self.meet()
            if not self._is_over:
                self._is_over = True
                self._group.abandon(_STREAM)

    def finish(self) -> None:
        """Ends the script. The others run its last stretch only if they may have files to write or to complete."""
        with observing(False):
            self.files.scratch.refresh()
            has_changes = self._group.rank or self.files.recorder.has_changes()
            is_needed = not self.files.scratch.is_child and (
                (has_changes and ranks.is_read_by_script(self._group.rank))
                # Another worker gets here in its turn only if the leader awaits it.
                or (self._is_apart if self._group.rank else self._has_unfinished_files())
            )
        if is_needed:
            self.stop()

    def _has_unfinished_files(self) -> bool:
        """Returns whether another disk has a file, other than a log, that the last stretch continues."""
        disks = self.files.disks
        if not (others := set(disks.groups) - {disks.groups[disks.rank]}):
            return False
        continued = self.files.recorder.continued() - _log_files()
        return any(not disks.may_share(rank, path) for path in continued for rank in others)

    def explain(self, error: BaseException) -> None:
        """Logs the line and the remedy if an uncaught error comes from code that the leader has run already."""
        if (
            self._is_apart
            and self._group.rank
            and not isinstance(error, (errors.TfdistError, KeyboardInterrupt))
        ):
            logging.error(
                "The leader ran %s without an error, and it failed when %s repeated it. Native code cannot read "
                "files that a later step removes or replaces. %s",
                call_sites.line_in(list(traceback.walk_tb(error.__traceback__))[::-1]) or "this code",
                self._group.task_names[self._group.rank],
                REMEDY,
            )

    def exit(self, code: int) -> None:
        """Makes the other workers exit with the leader's code, without running the last stretch."""
        with self._lock, contextlib.suppress(errors.CollectiveError):
            if self._is_apart and not self._group.rank and not self.files.scratch.is_child:
                self._is_apart, self._is_over = False, True
                self._gather({"exit": code})

    def _follow_exit(self, code: int) -> None:
        self._is_over, self._is_pending = True, False
        if code:
            # A launcher may kill all tasks at the first failure. This raises once the leader has left.
            with contextlib.suppress(errors.CollectiveError):
                self._group.barrier("exit", _STREAM, _EXIT_SECONDS)
            if environment.ends_together():
                code = task_exit.report_lost_peer(self._group.task_names[0])
        # Exit handlers would wait for the idle processes of an executor, which only an ordinary exit shuts down.
        for child in multiprocessing.active_children():
            if not child.daemon:
                child.terminate()
        with self.files.within("leaving"), observing(True):
            process_exit.exit_without_unwinding(code)


def _notice_key(key: str) -> str:
    return f"script/{hashlib.blake2b(ascii(key).encode(), digest_size=16).hexdigest()}"


def _log_files() -> set[str]:
    loggers = [python_logging.root, *python_logging.root.manager.loggerDict.values()]
    handlers = [
        one for logger in loggers if isinstance(logger, python_logging.Logger) for one in logger.handlers
    ]
    return {
        os.path.realpath(one.baseFilename) for one in handlers if isinstance(one, python_logging.FileHandler)
    }


def _written_bytes() -> int | None:
    """Returns what the process has written to storage, which includes native code; None if unknown."""
    try:
        return int(psutil.Process().io_counters().write_bytes)
    except (AttributeError, OSError, psutil.Error):  # macOS and some containers have no counters.
        return None
