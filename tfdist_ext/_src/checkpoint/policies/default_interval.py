"""Decides when `tfdist-ext train --checkpoints` saves if no interval is given. Pure."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Protocol

from tfdist_ext._src.checkpoint.policies.save_policies import EverySeconds, SaveProgress

FRACTION = 0.02
MIN_SECONDS, MAX_SECONDS = 10.0, 300.0
_ASK_AGAIN_SECONDS = 5.0


class Fit(Protocol):
    """The call of `fit` that is running."""

    def is_protected(self) -> bool:
        """Returns whether the other workers would save the current step if one were lost now."""

    def is_near_end_of_epoch(self) -> bool:
        """Returns whether validation and the callbacks of the epoch are next, during which no survivor can save."""


class DefaultInterval:
    """Saves every `MAX_SECONDS`, and as often as `FRACTION` of the time allows where a failure would cost steps."""

    needs_clock = True

    def __init__(self) -> None:
        self._fit: Callable[[], Fit | None] = lambda: None
        self._protected_until = float("-inf")

    def follow(self, fit: Fit) -> None:
        """Applies to a call from now on, without keeping it alive."""
        self._fit, self._protected_until = weakref.ref(fit), float("-inf")

    def is_due(self, progress: SaveProgress) -> str | None:
        """See `SavePolicy`."""
        cost = (progress.blocking_seconds or 0.0) + (progress.persist_seconds or 0.0)
        trained = progress.steps_since_save * (progress.seconds_per_step or 0.0)
        if trained >= max(MIN_SECONDS, cost / FRACTION) and self._is_exposed(progress.seconds):
            return f"a failure would repeat {trained:.0f} s of training, and the last save took {cost:.2f} s"
        return EverySeconds(MAX_SECONDS).is_due(progress)

    def _is_exposed(self, now: float) -> bool:
        fit = self._fit()
        if fit is None or fit.is_near_end_of_epoch():
            return True
        if now >= self._protected_until and fit.is_protected():
            self._protected_until = now + _ASK_AGAIN_SECONDS
        return now >= self._protected_until
