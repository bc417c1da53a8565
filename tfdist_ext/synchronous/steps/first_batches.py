"""Shows the planner the first batch of each kind of input, which the step then consumes as usual."""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.data.replicas.distributed_iterator import DistributedIterator
from tfdist_ext.synchronous.steps.planner import Planner

_StepFunction = Callable[[Any], Any]


class FirstBatches:
    """The step function of a model with user code.

    Args:
        model: The model.
        planner: The planner of its step.
        create: Returns a step function that has not been traced yet.
    """

    def __init__(self, model: keras.Model, planner: Planner, create: Callable[[], _StepFunction]):
        self._model, self._planner, self._create = model, planner, create
        # One for each kind of input, so that all workers trace, and check, in the same step.
        self._functions: dict[Hashable, _StepFunction] = {}
        self._keys: weakref.WeakKeyDictionary[DistributedIterator, Hashable] = weakref.WeakKeyDictionary()

    def __call__(self, iterator: Any) -> Any:
        """Runs the next execution."""
        if isinstance(iterator, (tf.data.Iterator, tf.distribute.DistributedIterator)):
            if not isinstance(iterator, DistributedIterator):
                return self._function(None)(iterator)
            if iterator not in self._keys:
                self._keys[iterator] = tf.type_spec_from_value(iterator), iterator.batch_size
            key = self._keys[iterator]
            with compat.replaced(
                self._model.distribute_strategy.extended, static_batch_size=iterator.batch_size
            ):
                return (
                    self._functions[key](iterator) if key in self._functions else self._first(key, iterator)
                )
        try:
            return self._function(None)(self._offering(iterator))
        finally:
            self._planner.offered = None

    def _function(self, key: Hashable) -> _StepFunction:
        if key not in self._functions:
            self._functions[key] = self._create()
        return self._functions[key]

    def _offering(self, batches: Any) -> Iterator[Any]:
        for self._planner.offered in batches:
            yield self._planner.offered

    def _first(self, key: Hashable, iterator: DistributedIterator) -> Any:
        """Runs an execution one batch at a time, through iterators for which the trace of `iterator` serves."""
        self._planner.offered = batch = next(iterator)
        function = self._create()
        try:
            logs = function(iterator.over(batch))
        finally:
            self._planner.offered = None
        self._functions[key] = function
        for batch in itertools.islice(iterator, self._model.steps_per_execution - 1):
            logs = function(iterator.over(batch))
        return logs


def offering_first(planner: Planner, function: _StepFunction) -> _StepFunction:
    """Returns a function of a list of batches that shows the planner the first."""

    def offering(batches: list[Any]) -> Any:
        planner.offered = batches[0]
        try:
            return function(batches)
        finally:
            planner.offered = None

    return offering
