"""Reports, in one warning, what makes the results of this job differ from those of one process."""

from __future__ import annotations

import contextlib
import dataclasses
import weakref
from collections.abc import Iterator

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.step.keras.hooks import is_synchronous
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.participant import Participant, Stage


@dataclasses.dataclass
class Record:
    """The differences of one model.

    Attributes:
        remedies: The remedy for each cause, in the order in which they were found.
        num_reported: How many of them have been reported.
        is_silent: Whether the warning is left out.
    """

    remedies: dict[str, str] = dataclasses.field(default_factory=dict)
    num_reported: int = 0
    is_silent: bool = False

    def report(self, subject: str, strategy: tf.distribute.Strategy) -> None:
        """Logs the new causes on the leader; all workers find the same ones."""
        new = list(self.remedies.items())[self.num_reported :]
        self.num_reported += len(new)
        if new and not self.is_silent and (not is_synchronous(strategy) or strategy.is_leader):
            causes = "; ".join(f"{cause} (to match, {remedy})" for cause, remedy in new)
            logging.warning("%s will differ from one process: %s.", subject, causes)


_records: weakref.WeakKeyDictionary[keras.Model, Record] = weakref.WeakKeyDictionary()
_of_custom_loops = Record()


def record_of(model: keras.Model) -> Record:
    """Returns what has been noted in the loops of a model."""
    return _records.setdefault(model, Record())


def note(cause: str, remedy: str) -> None:
    """Records a cause of differences. It may be called repeatedly, from any thread, and while a step is traced.

    The cause belongs to the model of the innermost Keras loop. In a custom loop, it is reported at once.

    Args:
        cause: A clause without a final period, such as "the input is sharded by file". Each is reported once.
        remedy: A lowercase imperative without a final period, such as "set the `DATA` sharding policy".
    """
    if (loop := _distributed_loop()) is not None:
        record_of(loop.model).remedies.setdefault(cause, remedy)
    else:
        _of_custom_loops.remedies.setdefault(cause, remedy)
        _of_custom_loops.report("Results", tf.distribute.get_strategy())


def report() -> None:
    """Logs the new causes of the innermost loop. Called after a step is traced, this precedes the progress bar."""
    if (loop := _distributed_loop()) is not None:
        record_of(loop.model).report(f"Results of model `{loop.model.name}`", loop.strategy)


def _distributed_loop() -> loops.Loop | None:
    return next((loop for loop in loops.running() if loop.strategy is not None), None)


class Reporter(Participant):
    """Reports the causes that are left after a training step, and at the end of a loop."""

    stage = Stage.OUTPUT

    def __init__(self, model: keras.Model):
        self._record = record_of(model)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """See `Participant`."""
        yield
        report()

    def step_ended(self) -> None:
        """See `Participant`."""
        if len(self._record.remedies) > self._record.num_reported:
            report()
