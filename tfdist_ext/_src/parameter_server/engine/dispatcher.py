"""Implements what training and ordered reading share: taking over the workers, errors, and waiting."""

from __future__ import annotations

import abc
import threading
import time
from collections.abc import Callable

from absl import logging

from tfdist_ext._src.base import errors
from tfdist_ext._src.parameter_server.engine.active_workers import ActiveWorkers
from tfdist_ext._src.parameter_server.engine.worker import Owner
from tfdist_ext._src.parameter_server.engine.worker_threads import WorkerThreads

POLL_SECONDS = 0.5
_WARN_AFTER_SECONDS = 5.0
_WARN_AGAIN_SECONDS = 30.0
# A healthy first step can take this long, because workers optimize its graph.
_SLOW_STEP_SECONDS = 60.0


class Dispatcher(Owner):
    """Gives jobs to the workers during a pass over the data. Another dispatcher suspends it by taking them over.

    Args:
        threads: The workers' threads.
        timeout_seconds: A job that is not back in this time is given to another worker.
        patience_seconds: The longest wait for a result.
        active: The selection of an elastic job, whose own timeout applies while it has too few workers.
    """

    def __init__(
        self,
        threads: WorkerThreads,
        timeout_seconds: float,
        patience_seconds: float,
        active: ActiveWorkers | None,
    ):
        self._threads, self._active = threads, active
        self._timeout_seconds, self._patience_seconds = timeout_seconds, patience_seconds
        # Guards all state, including that of subclasses. Not held while a worker computes or sends, which may block.
        self._changed = threading.Condition()
        self._error: Exception | None = None
        self._is_open = self._is_suspended = False

    def suspend(self) -> None:
        """See `worker.Owner`. Jobs in flight complete, and no new one starts."""
        with self._changed:
            self._is_suspended = True

    def failed(self, error: Exception) -> None:
        """See `worker.Owner`."""
        with self._changed:
            self._error = self._error or error
            self._changed.notify_all()

    @abc.abstractmethod
    def _restart(self) -> None:
        """Catches up with the workers that joined or left, and starts jobs. Called under the lock."""

    def _take_over(self) -> None:
        self._threads.take_over(self, self._timeout_seconds)

    def _resume(self) -> None:
        """Takes the workers back if another dispatcher has used them."""
        if self._is_suspended and self._is_open:
            self._take_over()
            with self._changed:
                self._is_suspended = False
                self._restart()

    def _too_few_workers(self, message: str, step: int) -> errors.WorkersLostError:
        return errors.WorkersLostError(
            f'{message} Restart the missing workers, or choose too_few_workers="wait" or "shrink".',
            tasks=self._threads.missing(),
            step=step,
        )

    def _pause(self) -> None:
        self._changed.wait(POLL_SECONDS)

    def _wait_until(
        self,
        is_done: Callable[[], bool],
        what: str,
        reason: Callable[[], str],
        step: int | None = None,
        pause: Callable[[], None] | None = None,
    ) -> None:
        """Waits under the lock, and logs a warning periodically if workers are missing or slow.

        Args:
            is_done: Whether the wait is over.
            what: The start of messages, for instance "No batch".
            reason: Returns a sentence that names the awaited workers.
            step: The number of applied updates, for errors.
            pause: Waits briefly in another way than for a notification, and without the lock.

        Raises:
            ParameterServerLostError: The wait timed out, and a parameter server does not answer.
            WorkersLostError: The wait timed out for another reason.
            SystemExit: With code 143, if the job received SIGTERM and has too few workers for another step.
        """
        with self._threads.departures.needing_workers():
            self._await(is_done, what, reason, step, pause or self._pause)

    def _await(
        self,
        is_done: Callable[[], bool],
        what: str,
        reason: Callable[[], str],
        step: int | None,
        pause: Callable[[], None],
    ) -> None:
        started, active, is_short = time.monotonic(), self._active, False
        warn_at = started + _WARN_AFTER_SECONDS

        def describe() -> str:
            why = reason()
            if active and is_short:
                why = f"Fewer than `min_workers={active.min_workers}` workers are available."
            missing = ", ".join(self._threads.missing())
            return f"{what} for {now - started:.0f} s. {why}" + (f" Missing: {missing}." if missing else "")

        while not is_done():
            pause()
            if is_done():
                return
            now = time.monotonic()
            self._threads.departures.exit_if_stranded()
            if active and active.is_short != is_short:
                started, is_short = now, active.is_short
            if now > warn_at and (self._threads.missing() or now - started > _SLOW_STEP_SECONDS):
                warn_at = now + _WARN_AGAIN_SECONDS
                logging.warning("%s", describe())
            if now - started < (active.timeout_seconds if active and is_short else self._patience_seconds):
                continue
            # A silent parameter server blocks all workers, so it is the cause to report.
            if (silent := self._threads.servers.silent(_WARN_AFTER_SECONDS)) is not None:
                silent.step = step
                raise silent
            raise errors.WorkersLostError(
                f"{describe()} Restart the missing workers, or check the logs of the running ones.",
                tasks=self._threads.missing(),
                step=step,
            )
