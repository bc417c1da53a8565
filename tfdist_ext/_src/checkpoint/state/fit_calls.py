"""The calls of `fit` that a process has made, so that a restart can skip those that have finished."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from tfdist_ext._src.checkpoint.format.saved_state import FinishedFit, Plain, SavedState

EARLIER_FITS = "earlier_fits"
"""The name in `allow_missing` that lets the final states of earlier calls expire like other checkpoints."""


@dataclasses.dataclass(frozen=True)
class FinalStates:
    """A keep policy for the checkpoints that a restart needs to repeat the script."""

    steps: set[int]

    def keeps(self, records: Sequence[object]) -> set[int]:
        """Returns the steps."""
        return self.steps


@dataclasses.dataclass
class FitCalls:
    """The calls of `fit` in this process, including those that were skipped.

    Attributes:
        finished: One record per call that has ended; see `SavedState.finished_fits`.
        may_resume: False once this process has trained or saved, so that no checkpoint is ahead of it.
        ahead: The checkpoint that a later call will resume from, or None.
        restored_steps: The steps that the script has restored between calls, and will restore again after a restart.
    """

    finished: list[FinishedFit | None] = dataclasses.field(default_factory=list)
    may_resume: bool = True
    ahead: SavedState | None = None
    restored_steps: set[int] = dataclasses.field(default_factory=set)

    def to_plain(self) -> list[Plain | None]:
        """Returns the records as plain data."""
        return [None if record is None else record.to_plain() for record in self.finished]

    def saved_steps(self) -> set[int]:
        """Returns the steps of the final states."""
        return {record.step for record in self.finished if record is not None and record.is_saved}
