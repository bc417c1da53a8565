"""Records the calls of `fit` in a script, so that a restart can skip those that have finished."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

EARLIER_FITS = "earlier_fits"
"""The name in `allow_missing` that lets the final states of earlier calls expire like other checkpoints."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class FinishedFit:
    """What is needed to skip one call.

    Attributes:
        step: The step at which it ended.
        epochs: Its `epochs` argument.
        is_saved: Whether a checkpoint of its final state was written.
        is_stopped: Whether a callback stopped it.
        history: The `epoch` and `history` of its result.
        logs: The logs of its last epoch.
        passes: For each pass that it opened over the input, the number of batches that were requested.
    """

    step: int
    epochs: int
    is_saved: bool
    is_stopped: bool
    history: tuple[list[int], dict[str, list[Any]]]
    logs: dict[str, Any] | None
    passes: list[int]


# None stands for a call that ended with an exception, or that an earlier release did not record.
Record = FinishedFit | None


@dataclasses.dataclass(frozen=True, kw_only=True)
class Place:
    """Where in the script a checkpoint was saved.

    Attributes:
        step: Of the checkpoint.
        fit: The number of the latest call that had started; 0 if none had.
        finished: The calls that had finished, which may include the latest one.
        ends_fit: Whether the checkpoint is the final state of the latest call.
    """

    step: int
    fit: int
    finished: Sequence[Record]
    ends_fit: bool

    @classmethod
    def of(cls, python: Mapping[str, Any]) -> Place:
        """Reads the Python state of a checkpoint of any release."""
        finished = [one and FinishedFit(**one) for one in python.get("finished_fits", [])]
        finished += [None] * (python["fit"] - 1 - len(finished))
        return cls(
            step=python["step"], fit=python["fit"], finished=finished, ends_fit=python.get("ends_fit", False)
        )

    def record_of(self, number: int) -> Record:
        """Returns the record of a call, counted from 1."""
        return self.finished[number - 1] if number <= len(self.finished) else None

    def is_past(self, number: int, epochs: int) -> bool:
        """Returns whether the script had run beyond a call, so that this checkpoint must not be restored in it."""
        if self.fit != number:
            return self.fit > number
        # A script that saves after its last `fit` can still be given more epochs.
        record = self.record_of(number)
        return record is not None and not self.ends_fit and epochs <= record.epochs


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
        finished: One record per call that has ended.
        may_resume: False once this process has trained or saved, so that no checkpoint is ahead of it.
        ahead: The checkpoint that a later call will resume from, or None.
        restored_steps: The steps that the script has restored between calls, and will restore again after a restart.
    """

    finished: list[Record] = dataclasses.field(default_factory=list)
    may_resume: bool = True
    ahead: Place | None = None
    restored_steps: set[int] = dataclasses.field(default_factory=set)

    def to_plain(self) -> list[dict[str, Any] | None]:
        """Returns the records as plain data."""
        return [None if record is None else vars(record) for record in self.finished]

    def saved_steps(self) -> set[int]:
        """Returns the steps of the final states."""
        return {record.step for record in self.finished if record is not None and record.is_saved}
