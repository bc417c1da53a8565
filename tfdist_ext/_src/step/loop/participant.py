"""The interface through which a feature takes part in a Keras loop, and the order of the features."""

from __future__ import annotations

import contextlib
import enum
from contextlib import AbstractContextManager
from typing import Any

Logs = dict[str, Any] | None


class Stage(enum.IntEnum):
    """The order of the participants. An earlier stage encloses the later ones, and all enclose the callbacks."""

    REPLACEMENT = enum.auto()
    """Takes in a new worker once all later stages have ended, and has the call repeated."""
    SCRIPT = enum.auto()
    """Gathers the workers of a script that was written for one process, before any later stage communicates."""
    CHECKPOINTS = enum.auto()
    """Restores before anything else looks at the model, and saves after everything has changed it."""
    TIMING = enum.auto()
    """Reports the steps of an epoch even if a later stage fails."""
    MEMBERSHIP = enum.auto()
    """Decides which elastic workers train, before any later stage communicates."""
    CONSISTENCY = enum.auto()
    """Broadcasts what the callbacks have set up, and compares the workers before callbacks see an epoch's result."""
    STRATEGY = enum.auto()
    """Sets up the strategy for the loop, and gives failures their types."""
    OUTPUT = enum.auto()
    """Controls what the callbacks write."""
    CALLBACKS = enum.auto()
    """Lets the workers of a script take turns in the callbacks, and in nothing else."""


class Participant:
    """A feature's part in one loop. All methods do nothing by default.

    Attributes:
        stage: Its place in the order. Participants of one stage keep the order in which they were added.
    """

    stage: Stage

    def running(self) -> AbstractContextManager[object]:
        """Returns a context for the whole call. It is not entered for participants that callbacks provide."""
        return contextlib.nullcontext()

    def beginning(self) -> AbstractContextManager[object]:
        """Returns a context for the callbacks' `on_train_begin`, `on_test_begin` or `on_predict_begin`."""
        return contextlib.nullcontext()

    # The rest is called only in `fit`.

    def epoch_begins(self, epoch: int) -> None:
        """Runs before the callbacks' `on_epoch_begin`."""

    def beginning_epoch(self) -> AbstractContextManager[object]:
        """Returns a context for the callbacks' `on_epoch_begin`, which is entered after every `epoch_begins`."""
        return contextlib.nullcontext()

    def step_begins(self, step: int) -> None:
        """Runs before the callbacks' `on_train_batch_begin`."""

    def step_runs(self) -> None:
        """Runs after the callbacks' `on_train_batch_begin`."""

    def step_abandoned(self, lost: str) -> bool:
        """Runs if the loss of a task has ended a step before it changed anything.

        Returns:
            Whether the step can be repeated without that task. Otherwise the loop raises the error.
        """
        return False

    def step_ended(self) -> None:
        """Runs after the callbacks' `on_train_batch_end`."""

    def ending_epoch(self, epoch: int, logs: Logs) -> AbstractContextManager[object]:
        """Returns a context for the callbacks' `on_epoch_end`."""
        return contextlib.nullcontext()

    def ending(self, logs: Logs) -> AbstractContextManager[Logs]:
        """Returns a context for the callbacks' `on_train_end`, which receives the logs that the context yields."""
        return contextlib.nullcontext(logs)
