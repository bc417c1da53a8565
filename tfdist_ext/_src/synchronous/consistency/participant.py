"""Keeps the models of all workers equal during a Keras loop."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import numpy as np

from tfdist_ext._src.base import compat, errors, task_comparison
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage
from tfdist_ext._src.synchronous.consistency import checks


class Consistency(Participant):
    """Broadcasts the chief's state when a loop begins, and compares the workers after each epoch."""

    stage = Stage.CONSISTENCY

    def __init__(self, loop: Loop, group: ProcessGroup):
        self._loop, self._group = loop, group
        self._has_ended_an_epoch = False

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """See `Participant`."""
        lines = "" if self._loop.is_within_fit or self._loop.kind.endswith("_on_batch") else self._meet()
        try:
            yield
        except errors.ConfigurationMismatchError as error:
            error.args = (f"{error}{lines}",)
            raise
        if self._loop.kind == "fit":
            checks.record_baselines(self._loop.model)

    def _meet(self) -> str:
        """Checks that all workers call the same method. Returns a sentence if they do so at different lines.

        That alone is no error, because a program may pass other callbacks on the leader, for example.
        """
        group = self._group
        kind, own = self._loop.kind, group.lines.remember().encode(errors="backslashreplace").decode()
        if (found := task_comparison.first_difference(group, own, name=f"start of {kind}")) is None:
            return ""
        one, other = (group.task_names[rank] for rank in found.ranks)
        return f" {one} called `{kind}` at {found.values[0]}, and {other} at {found.values[1]}."

    @contextlib.contextmanager
    def beginning(self) -> Iterator[None]:
        """See `Participant`."""
        yield
        self.synchronize()

    def synchronize(self) -> None:
        """Gives all workers the chief's weights and first epoch."""
        loop, group = self._loop, self._group
        # A broadcast during validation would hide a divergence from the check at the end of the epoch.
        if loop.is_within_fit:
            return
        checks.synchronize(loop.model, group, loop.kind)
        if loop.kind == "fit":
            (epoch,) = group.broadcast(
                np.array([compat.first_epoch(loop.model)], np.int64), name="model/epoch"
            )
            compat.set_first_epoch(loop.model, int(epoch))

    def epoch_begins(self, epoch: int) -> None:
        """See `Participant`. A worker that waited for input instead could not tell that another has left `fit`."""
        if self._has_ended_an_epoch:
            self._group.barrier("fit/next epoch")

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int, logs: Logs) -> Iterator[None]:
        """See `Participant`."""
        checks.verify(self._loop.model, self._group)
        self._has_ended_an_epoch = True
        yield
