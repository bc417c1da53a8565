"""How does Keras' `fit` read a dataset whose position is known, from the middle of an epoch where that is needed?"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import ResumablePass, position_of
from tfdist_ext._src.checkpoint.format.saved_position import ITERATOR, SavedPosition
from tfdist_ext._src.checkpoint.state.executions import Executions
from tfdist_ext._src.checkpoint.state.input_position import InputPosition
from tfdist_ext._src.step.loop.epochs import Epochs, Execution, Reader, WrappingReader


class EpochReading:
    """How one `fit` reads the dataset of a position; told by Keras' iterator over epochs.

    Args:
        position: The position.
        applied: Returns the updates that were applied so far, or None where nobody counts them.

    Attributes:
        position: The position.
        step: Steps of the open epoch that were taken.
        first_step: Where the next epoch begins: not at 0 only right after a restore.
        doubts_length: Whether `batches_of_pass` was restored for input that may have grown unnoticed.
        on_begin: Called when the first step is about to be read, after all `on_epoch_begin`; or None.
        on_step_end: Called with a number of steps when they are done and all callbacks have been told; or None.
        on_first_step: Called once, when the first step has run; or None.
        reopening: Returns a context in which an interrupted pass is opened and read up to its position.
    """

    def __init__(self, position: InputPosition, applied: Callable[[], int | None] = lambda: None):
        self.position = position
        position.num_readings += 1
        self._number = position.num_readings
        self.step = 0
        self.first_step = 0
        self.on_begin: Any = None
        self.on_step_end: Any = None
        self.on_first_step: Callable[[], None] | None = None
        self.reopening: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        self._untold_steps = 0
        self._executions = Executions(applied)
        # Batches of a pass as Keras has counted them; it opens another iterator at the end of a pass once it knows.
        self.batches_of_pass: int | None = None
        self.doubts_length = False
        self._epochs: Any = None
        self._prepared: Any = None
        self._doubted = False

    @property
    def has_begun(self) -> bool:
        """True once a `fit` reads the dataset."""
        return self._epochs is not None

    @property
    def continues(self) -> bool:
        """True where the next epoch goes on with the iterator of this one."""
        epochs = self._epochs
        return bool(epochs is not None and epochs.steps_per_epoch and epochs.open_pass is not None)

    @property
    def counted_batches(self) -> int | None:
        """Batches of a pass, once Keras has counted them."""
        return self.batches_of_pass if self._epochs is None else self._epochs.batches_per_pass

    def open(self, epochs):
        """Returns an iterator for Keras."""
        if epochs is not self._epochs:
            self.position.count_opening()
            return iter(epochs.dataset)
        prepared, self._prepared = self._prepared, None
        return self.position.open(epochs.dataset) if prepared is None else prepared

    def enumerate(self, epochs, original):
        """Wraps Keras' generator of the steps of an epoch."""
        if self._epochs not in (None, epochs):
            yield from original(epochs)
            return
        if self.on_begin is not None:
            self.on_begin()
        self._epochs = epochs
        if epochs.batches_per_pass or (self.doubts_length and epochs.steps_per_epoch):
            self.batches_of_pass = None
        if self.batches_of_pass is not None:
            epochs.batches_per_pass, self.batches_of_pass = self.batches_of_pass, None
            self._doubted = self.doubts_length
        self.step, self.first_step = self.first_step, 0
        if self.position.is_to_resume_within:
            self._resume_within(epochs)
        epochs.first_step = self.step
        try:
            yield from self._steps(epochs, self.step, self._executions_of(epochs, original))
        finally:
            # After an error, the garbage collector gets here, possibly once a later `fit` has begun.
            if self._executions.is_open and self._number == self.position.num_readings:
                self.position.note_end()

    def _executions_of(self, epochs, original):
        """Yields Keras' executions, and further ones if the input is longer than the restored length."""
        end = iterator = None
        for begin, end, iterator in original(epochs):
            yield begin, end, iterator
        if not self._doubted or end is None or isinstance(iterator, ResumablePass):
            return
        size, counted = epochs.steps_per_execution, end + 1
        # The first step beyond the data raises, as in an epoch of unknown length.
        for begin in itertools.count(counted, size):
            if begin == counted + size:
                logging.warning("The input has grown since the checkpoint; epochs now cover all of it.")
                epochs.batches_per_pass, self._doubted = None, False
            epochs.set_steps_seen(begin + size)
            yield begin, begin + size - 1, iterator

    def _steps(self, epochs, first: int, executions):
        for begin, end, iterator in executions:
            if end < first:
                continue
            epochs.first_step = 0
            num_steps = end + 1 - begin
            self._executions.begin(num_steps, self._left(epochs, iterator))
            yield begin, end, self.position.observed(iterator, num_steps)
            # Keras asks for the next step once all callbacks have heard of the one before.
            steps = self.take_untold_steps()
            if steps and self.on_step_end is not None:
                self.on_step_end(steps)

    def step_ends(self) -> None:
        """Notes that what was offered was trained on: at the end of the data it is not. Twice does no harm."""
        num_steps = self._executions.end()
        self.position.take(num_steps)
        self.step += num_steps
        self._untold_steps += num_steps
        if (action := self.on_first_step) is not None:
            self.on_first_step = None
            action()

    def _left(self, epochs, iterator) -> int | None:
        """Returns the batches that the pass has left, or None where nobody knows."""
        length = None if isinstance(iterator, ResumablePass) else epochs.data_adapter.num_batches
        return None if length is None else length - self.position.num_batches

    def take_untold_steps(self) -> int:
        """Returns the steps since `on_step_end`; an epoch that is stopped early asks for no next step."""
        steps, self._untold_steps = self._untold_steps, 0
        return steps

    def _resume_within(self, epochs) -> None:
        """Has Keras go on with an iterator that stands where it stood."""
        with self.reopening():
            iterator = self.position.open(epochs.dataset)
        if (
            not self.position.num_batches
        ):  # The input has ended before the position, and the epoch starts over.
            self.step = 0
        if epochs.steps_per_epoch:
            epochs.open_pass = iterator
            epochs.set_steps_seen(self.position.num_batches - self.step)
        else:
            self._prepared = iterator


class _TrackedReader(WrappingReader):
    """Reads like another reader, and keeps a position up to date."""

    def __init__(self, inner: Reader, position: InputPosition):
        super().__init__(inner)
        self._position = position

    def prepare(self, arguments: dict[str, Any]) -> None:
        arguments["x"] = self._position.pipeline_for_keras(arguments["x"])
        self.inner.prepare(arguments)

    def attach(self, epochs: Epochs) -> None:
        self._position.distributed_by_keras = epochs.dataset
        epochs.may_save_iterator = self._position.requested_how == ITERATOR
        self.inner.attach(epochs)

    def passes(self, epochs: Epochs) -> Iterable[Any]:
        return _Passes(self._position, epochs)

    def executions(self, epochs: Epochs) -> Iterator[Execution]:
        reading, original = self._position.reading, self.inner.executions
        return original(epochs) if reading is None else reading.enumerate(epochs, original)


@dataclasses.dataclass
class _Passes:
    """Stands for a dataset: `iter` opens a pass and counts it."""

    position: InputPosition
    epochs: Epochs

    def __iter__(self) -> Iterator[Any]:
        if self.position.reading is not None:
            return self.position.reading.open(self.epochs)
        self.position.count_opening()
        return iter(self.epochs.dataset)


def track_from_now(epochs: Epochs, position: InputPosition) -> None:
    """Keeps a position up to date with a loop that has not begun to read."""
    position.distributed_by_keras = epochs.dataset
    epochs.reader = _TrackedReader(epochs.reader, position)


def read_reproducibly(position: InputPosition, dataset: Any, saved: SavedPosition | None) -> Any:
    """Replaces the `dataset` of the starting `fit` if `InputOrder` requires it, and returns what the call reads."""
    fit = compat.RunningFit.current()
    if fit is None or fit.epochs.dataset is not dataset or not position.order.is_copied:
        return dataset
    epochs = fit.epochs
    epochs.dataset = position.reproducible(epochs.data_adapter.get_tf_dataset(), saved, epochs.distribute)
    epochs.reader.attach(epochs)
    position.distributed_by_keras = None
    return epochs.dataset


def track(reader: Reader, data: object) -> Reader:
    """Wraps the reader of a loop that received the dataset of a `TrainingState`, or a transformation of it."""
    nodes = compat.dataset_nodes(data) if isinstance(data, tf.data.Dataset) else [data]
    position = next(filter(None, map(position_of, nodes)), None)
    return reader if position is None else _TrackedReader(reader, position)
