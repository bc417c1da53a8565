"""The iterator over the steps of an epoch that Keras' loops use, and the interface of those who control it."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.participant import Participant, Stage

Execution = tuple[int, int, Any]
"""The first and last step of one call of the step function, and the iterator that it reads."""


class Reader:
    """How a loop reads its input. This base class does what Keras does."""

    def prepare(self, arguments: dict[str, Any]) -> None:
        """Can change `x` and the other arguments from which Keras creates the dataset."""

    def create_dataset(self, epochs: Epochs) -> Any:
        """Returns the distributed dataset for `epochs.data_adapter`."""
        return epochs.distribute(epochs.data_adapter.get_tf_dataset())

    def attach(self, epochs: Epochs) -> None:
        """Runs when the dataset has been created and distributed."""

    def passes(self, epochs: Epochs) -> Iterable[Any]:
        """Returns the object on which `iter` opens a pass over the data."""
        return epochs.dataset

    def executions(self, epochs: Epochs) -> Iterator[Execution]:
        """Returns the executions of the next epoch."""
        return epochs.default_executions()

    def num_steps(self, epochs: Epochs) -> int | None:
        """Returns the length of an epoch for the progress bar, or None if it is unknown."""
        return epochs.steps_per_epoch or epochs.batches_per_pass


class WrappingReader(Reader):
    """Reads like another reader."""

    def __init__(self, inner: Reader):
        self.inner = inner

    def prepare(self, arguments: dict[str, Any]) -> None:
        """See `Reader`."""
        self.inner.prepare(arguments)

    def create_dataset(self, epochs: Epochs) -> Any:
        """See `Reader`."""
        return self.inner.create_dataset(epochs)

    def attach(self, epochs: Epochs) -> None:
        """See `Reader`."""
        self.inner.attach(epochs)

    def executions(self, epochs: Epochs) -> Iterator[Execution]:
        """See `Reader`."""
        return self.inner.executions(epochs)

    def num_steps(self, epochs: Epochs) -> int | None:
        """See `Reader`."""
        return self.inner.num_steps(epochs)


class ReadingParticipant(Participant):
    """The participant of a strategy, which also provides the readers of its loop."""

    stage = Stage.STRATEGY

    def new_reader(self) -> Reader:
        """Returns the reader of one input: that of the loop, or the validation data of `fit`."""
        return Reader()

    def merge(self, epochs: Epochs, executions: Iterator[Execution]) -> Iterator[Execution]:
        """Returns what Keras receives for the executions of all readers. It can combine several into one."""
        return executions


# Each takes a reader and the loop's `x`, and returns that reader or one that wraps it.
_trackers: list[Callable[[Reader, Any], Reader]] = []


class Epochs(compat.EpochIterator):
    """Takes the place of Keras' epoch iterator, and leaves all decisions to a `Reader`.

    Attributes:
        reader: The reader. It can be replaced by one that wraps it until the first epoch begins.
        given: The `x` that the loop received.
        first_step: The step at which the epoch begins. It is 0 unless a checkpoint was saved within the epoch.
        may_save_iterator: Whether checkpoints contain the state of the dataset's iterator.
        shares: What the reader of a synchronous strategy divides the batches by, unless they are always even.
    """

    shares: Any = None

    def __init__(self, distribute_strategy: tf.distribute.Strategy | None = None, *args: Any, **kwargs: Any):
        self.given, self.first_step, self.may_save_iterator = kwargs.get("x"), 0, False
        loop = loops.current()
        loop = loop if loop is not None and loop.strategy is distribute_strategy else None
        participant = loop and loop.find(ReadingParticipant)
        self.reader = participant.new_reader() if participant else Reader()
        for track in _trackers:
            self.reader = track(self.reader, self.given)
        self.reader.prepare(kwargs)
        super().__init__(distribute_strategy, *args, **kwargs)
        self.reader.attach(self)
        if loop is not None:
            loop.on_success.callback(self.close)

    @property
    def num_batches(self) -> int | None:
        """See `Reader.num_steps`."""
        return self.reader.num_steps(self)

    def create_dataset(self) -> Any:
        """See `Reader.create_dataset`."""
        return self.reader.create_dataset(self)

    def passes(self) -> Iterable[Any]:
        """See `Reader.passes`."""
        return self.reader.passes(self)

    def executions(self) -> Iterator[Execution]:
        """See `Reader.executions`."""
        loop, executions = loops.current(), self.reader.executions(self)
        participant = loop and loop.find(ReadingParticipant)
        return participant.merge(self, executions) if participant else executions


@functools.cache
def install() -> None:
    """Makes Keras' loops use `Epochs`."""
    compat.use_epoch_iterator(Epochs)


@functools.cache
def track_input_with(track: Callable[[Reader, Any], Reader]) -> None:
    """Lets a function wrap the reader of every later loop. It receives the reader and the loop's `x`."""
    install()
    _trackers.append(track)
