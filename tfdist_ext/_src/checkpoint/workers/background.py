"""Who writes while training goes on, and who hears of it when that fails?"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Hashable

from absl import logging

from tfdist_ext._src.base import errors, operating_system, process_exit
from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.cluster.servers import control, shutdown

_SAY_WAITING_AFTER_SECONDS = 5.0
_EXIT_SECONDS = 600.0
# To the scheduler a thread of this niceness is worth a thirtieth of one of training: it gets what training leaves, and
# a little more, so that a save ends in any case.
_NICENESS = 15


class _Thread(threading.Thread):
    """A thread whose `join` can be interrupted. Before Python 3.13, that marks a running thread as stopped."""

    def start(self) -> None:
        self._has_ended = threading.Event()
        super().start()

    def run(self) -> None:
        try:
            super().run()
        finally:
            self._has_ended.set()

    def join(self, timeout: float | None = None) -> None:
        if self.is_alive() and self._has_ended.wait(timeout):
            super().join()


# By place the last job there, whichever writer of this process it came from.
_last: dict[Hashable, _Thread] = {}
# Errors of jobs that no call has raised yet.
_unheard: list[BaseException] = []
operating_system.after_fork(_unheard.clear)


def _finish_saves() -> None:
    """Waits for the saves that Python has not waited for, such as those that an exit handler has started."""
    for thread in list(_last.values()):
        try:
            _join(thread, _EXIT_SECONDS)
        except errors.CheckpointError as error:
            _unheard.append(error)


def _fail_for_unheard_errors() -> None:
    # A lost peer explains the failed save, and its exit code tells the scheduler so.
    if _unheard and process_exit.code() != outcome.PEER_LOST:
        for error in _unheard:
            sys.stderr.write("".join(traceback.format_exception(error)))
        sys.stderr.write(
            "The last checkpoint was not saved, and the program ended without calling `wait()`: exit code 1.\n"
        )
        process_exit.set_code(1)
        shutdown.say_at_exit(control.ShutdownNotice(failed=True, reason="its last checkpoint was not saved"))


class BackgroundWriter:
    """Runs one job at a time behind the caller's back.

    A job begins when the one before it has ended, and the caller waits for that: what waits to be written is in memory,
    and there is never more of it than one save. The error of a job is raised by the next call. The interpreter
    does not exit before the last job has ended, and then with code 1 if no call was left to raise its error.

    Args:
        place: Where it writes. A writer waits for the jobs of an earlier one there too: a `fit` that was interrupted is
            still being saved when its cell runs again.
    """

    def __init__(self, place: Hashable):
        self._place = place
        self._thread: _Thread | None = None
        self._error: BaseException | None = None

    def submit(self, job: Callable[[], None], *, gives_way: bool = False) -> float:
        """Starts a job.

        Args:
            job: Function without arguments.
            gives_way: Whether other threads come first. Pass False for a job that somebody waits for.

        Returns:
            Seconds waited for the job before it.

        Raises:
            Exception: What the job before it raised.
        """
        waited = self.wait()
        process_exit.register(process_exit.Stage.FINISH_SAVES, _finish_saves)
        process_exit.register(process_exit.Stage.DECIDE_CODE, _fail_for_unheard_errors)
        self._thread = _Thread(
            target=self._run, args=(job, gives_way), name="checkpoint writer", daemon=False
        )
        self._thread.start()
        _last[self._place] = self._thread
        return waited

    def wait(self, timeout_seconds: float | None = None) -> float:
        """Waits for the running job; returns the seconds waited.

        Raises:
            CheckpointError: It has not ended in time.
            Exception: What it raised.
        """
        started = time.monotonic()
        for thread in (_last.get(self._place), self._thread):
            if thread is not None:
                _join(thread, timeout_seconds)
        self.raise_error()
        return time.monotonic() - started

    def raise_error(self) -> None:
        """Raises what a job raised, once."""
        error, self._error = self._error, None
        if error is not None:
            if error in _unheard:  # Not in a forked child.
                _unheard.remove(error)
            raise error

    def _run(self, job: Callable[[], None], gives_way: bool) -> None:
        if gives_way:
            _give_way()
        try:
            job()
        except BaseException as error:  # noqa: BLE001 - raised again by the next call
            self._error = error
            _unheard.append(error)
            logging.error("A checkpoint could not be saved: %s", error)


def _join(thread: _Thread, timeout_seconds: float | None) -> None:
    started = time.monotonic()
    thread.join(_SAY_WAITING_AFTER_SECONDS if timeout_seconds is None else timeout_seconds)
    if thread.is_alive():
        if timeout_seconds is not None:
            raise errors.CheckpointError(
                f"The checkpoint is still being written after {timeout_seconds:.0f} s. Check for a slow disk or an "
                "unresponsive network file system."
            )
        logging.warning(
            "Training is blocked: the previous checkpoint is still being written after %.0f s. Only speed is "
            "affected. Save less often, or to a faster disk.",
            time.monotonic() - started,
        )
        thread.join()


def _give_way() -> None:
    """Lets other threads come first before this one and those that it will start."""
    # Elsewhere niceness is the whole process'.
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICENESS)
