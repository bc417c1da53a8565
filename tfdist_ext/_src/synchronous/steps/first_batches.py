"""Shows the planner the first batch of each kind of input, which the step then consumes as usual."""

from __future__ import annotations

import contextlib
import itertools
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.data.replicas import replica_values
from tfdist_ext._src.data.replicas.distributed_iterator import DistributedIterator
from tfdist_ext._src.synchronous.steps.planner import NeedsStaticBatches, Planner

_StepFunction = Callable[[Any], Any]


class FirstBatches(compat.FunctionGroup):
    """The step function of a model with user code.

    Args:
        model: The model.
        planner: The planner of its step.
        create: Returns a step function that has not been traced yet.
    """

    def __init__(self, model: keras.Model, planner: Planner, create: Callable[[], _StepFunction]):
        self._model, self._planner, self._create = model, planner, create
        # One for each kind of input, so that all workers trace, and check, in the same step.
        self.functions: dict[Hashable, _StepFunction] = {}
        self._extended = model.distribute_strategy.extended
        # The kinds of input for which `NeedsStaticBatches` was raised.
        self._by_size: set[Hashable] = set()
        self._first_size: int | None = None
        self._keys: weakref.WeakKeyDictionary[DistributedIterator, Hashable] = weakref.WeakKeyDictionary()

    def __call__(self, iterator: Any) -> Any:
        """Runs the next execution."""
        if not tf.executing_eagerly():  # Inside of the user's `tf.function` there are no examples yet.
            return self._function(None)(iterator)
        if not isinstance(iterator, (tf.data.Iterator, tf.distribute.DistributedIterator)):
            with self._offering(None):
                return self._function(None)(self._offered(iterator))
        if not isinstance(iterator, DistributedIterator):
            return self._function(None)(iterator)
        if iterator not in self._keys:
            self._keys[iterator] = tf.type_spec_from_value(iterator), iterator.batch_size
        key = self._keys[iterator]
        if key in self._by_size:
            return self._with_static_size(key, iterator, next(iterator))
        with compat.replaced(self._extended, static_batch_size=iterator.batch_size):
            if key in self.functions and not iterator.has_peeked:
                return self.functions[key](iterator)
            batch = next(iterator)
            with contextlib.suppress(NeedsStaticBatches):
                return self._first(key, iterator, batch)
        self._by_size.add(key)
        return self._with_static_size(key, iterator, batch)

    def _function(self, key: Hashable) -> _StepFunction:
        if key not in self.functions:
            self.functions[key] = self._create()
        return self.functions[key]

    @contextlib.contextmanager
    def _offering(self, batch: Any, may_ask: bool = False) -> Iterator[None]:
        with compat.replaced(self._planner, offered=batch, may_ask_for_static_batches=may_ask):
            yield

    def _offered(self, batches: Iterable[Any]) -> Iterator[Any]:
        for batch in batches:
            self._planner.offered = batch
            yield batch

    def _first(self, key: Hashable, iterator: DistributedIterator, batch: Any) -> Any:
        """Runs an execution one batch at a time, through iterators for which the trace of `iterator` serves."""
        function = self.functions.get(key) or self._create()
        with self._offering(batch, may_ask=True):
            try:
                logs = function(iterator.over(batch))
            except errors.PeerLostError:  # The trace is complete, and serves once the worker is back.
                self.functions[key] = function
                raise
        self.functions[key] = function
        for batch in itertools.islice(iterator, self._model.steps_per_execution - 1):
            logs = function(iterator.over(batch))
        return logs

    def _with_static_size(self, key: Hashable, iterator: DistributedIterator, batch: Any) -> Any:
        """Runs a step under a trace for its batch size."""
        size = int(tf.reduce_sum(replica_values.rows_of(batch)))
        self._first_size = self._first_size or size
        static = None if self._planner.relaxes_later_sizes and size != self._first_size else size
        is_new = (key, static) not in self.functions
        with (
            compat.replaced(self._extended, static_batch_size=static),
            self._offering(batch if is_new else None),
        ):
            return self._function((key, static))([batch] if static else iterator.over(batch))


def offering_first(planner: Planner, function: _StepFunction) -> _StepFunction:
    """Returns a function of a list of batches that shows the planner the very first.

    Later traces depend on the local shapes, so workers do not make them together.
    """
    calls = itertools.count()

    def offering(batches: list[Any]) -> Any:
        with compat.replaced(
            planner, offered=None if next(calls) or not tf.executing_eagerly() else batches[0]
        ):
            return function(batches)

    return offering
