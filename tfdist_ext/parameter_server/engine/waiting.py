"""How long is something waited for that workers do, and what is said meanwhile?"""

from __future__ import annotations

import time
from collections.abc import Callable

from absl import logging

from tfdist_ext import errors
from tfdist_ext.parameter_server.engine.active_workers import ActiveWorkers
from tfdist_ext.parameter_server.engine.worker_threads import WorkerThreads

LOOK_AROUND_SECONDS = 0.5
_SAY_WAITING_AFTER_SECONDS = 5.0
_SAY_AGAIN_SECONDS = 30.0
# A healthy first step can take this long, because workers optimize its graph.
_SLOW_STEP_SECONDS = 60.0


class Waiting:
    """One wait, which begins now.

    Args:
        threads: The workers' threads.
        patience_seconds: How long it may last.
        what: What does not come, for instance "No batch".
        whom: Returns a sentence that says whom it waits for.
        active: The selection of an elastic job, whose own timeout applies while it has too few workers.
    """

    def __init__(
        self,
        threads: WorkerThreads,
        patience_seconds: float,
        what: str,
        whom: Callable[[], str],
        active: ActiveWorkers | None = None,
    ):
        self._active = active
        self._was_short = False
        self._threads, self._patience_seconds = threads, patience_seconds
        self._what, self._whom = what, whom
        self._started = time.monotonic()
        self._says = self._started + _SAY_WAITING_AFTER_SECONDS

    def look_around(self, step: int | None = None) -> None:
        """Says now and then what is waited for.

        Args:
            step: Updates applied so far, for the error.

        Raises:
            ParameterServerLostError: A ps has not answered for too long.
            WorkersLostError: It has lasted too long.
        """
        now, patience_seconds = time.monotonic(), self._patience_seconds
        if self._active is not None:
            if self._active.is_short != self._was_short:
                self._started, self._was_short = now, self._active.is_short
            if self._was_short:
                patience_seconds = self._active.timeout_seconds
        is_suspicious = self._threads.missing() or now - self._started > _SLOW_STEP_SECONDS
        if now > self._says and is_suspicious:
            self._says = now + _SAY_AGAIN_SECONDS
            logging.warning("%s for %.0f s. %s", self._what, now - self._started, self._sentence())
        if now - self._started < patience_seconds:
            return
        # Workers can do nothing without a ps that does not answer: that they do not come is its silence, not theirs.
        silent = self._threads.servers.silent(_SAY_WAITING_AFTER_SECONDS)
        if silent is not None:
            silent.step = step
            raise silent
        raise errors.WorkersLostError(
            f"{self._what} for {now - self._started:.0f} s. {self._sentence()} Restart the missing workers, or check "
            "the logs of the running ones.",
            tasks=self._threads.missing(),
            step=step,
        )

    def _sentence(self) -> str:
        missing = ", ".join(self._threads.missing())
        whom = self._whom()
        if self._active is not None and self._was_short:
            whom = f"Fewer than `min_workers={self._active.min_workers}` workers are available."
        return whom + (f" Missing: {missing}." if missing else "")
