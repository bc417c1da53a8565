"""Keeps the models of all workers equal during a Keras loop."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import numpy as np

from tfdist_ext import compat
from tfdist_ext.collectives import ProcessGroup
from tfdist_ext.loop.loop import Loop
from tfdist_ext.loop.participant import Logs, Participant, Stage
from tfdist_ext.synchronous.consistency import checks


class Consistency(Participant):
    """Broadcasts the chief's state when a loop begins, and compares the workers after each epoch."""

    stage = Stage.CONSISTENCY

    def __init__(self, loop: Loop, group: ProcessGroup):
        self._loop, self._group = loop, group

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """See `Participant`."""
        yield
        if self._loop.kind == "fit":
            checks.record_baselines(self._loop.model)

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

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int, logs: Logs) -> Iterator[None]:
        """See `Participant`."""
        checks.verify(self._loop.model, self._group)
        yield
