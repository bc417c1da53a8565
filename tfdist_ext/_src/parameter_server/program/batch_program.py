"""The base of the functions that a worker runs on a batch, which it reads itself or receives from the chief."""

from __future__ import annotations

import abc
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.parameter_server.data import selection

Read = Callable[[Any], Any]


class BatchProgram(abc.ABC):
    """Traces a computation for each of the two sources of a batch, at first use.

    Args:
        batch_spec: The structure of specs of one batch.
        selects: Whether a worker's source is that of `selection.read`, as in training, or a plain iterator.
    """

    def __init__(self, batch_spec: Any, selects: bool = False):
        self._spec, self._selects = batch_spec, selects
        self._functions: dict[bool, Any] = {}

    @abc.abstractmethod
    def _trace(self, read: Read, source_spec: Any) -> Any:
        """Returns the traced function, whose first argument `read` turns into a batch."""

    def trace(self, fed_by_chief: bool) -> Any:
        """Returns the function for one source. Call this before the workers' threads do: Keras traces on one thread."""
        if fed_by_chief not in self._functions:
            if fed_by_chief:
                function = self._trace(lambda batch: batch, self._spec)
            elif self._selects:
                function = self._trace(selection.read, selection.source_spec(self._spec))
            else:
                function = self._trace(lambda iterator: iterator.get_next(), self.iterator_spec)
            self._functions[fed_by_chief] = function
        return self._functions[fed_by_chief]

    @property
    def iterator_spec(self) -> tf.data.IteratorSpec:
        """The type of a worker's iterator."""
        return tf.data.IteratorSpec(self._spec)

    @property
    def compute_next(self) -> Any:
        """The function that takes the worker's source."""
        return self.trace(fed_by_chief=False)

    @property
    def compute_batch(self) -> Any:
        """The function that takes a batch of the chief."""
        return self.trace(fed_by_chief=True)
