"""Runs a traced function on several batches in one remote call, and returns the result of each."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.program.worker_device import HOST

Arrays = list[np.ndarray]
Step = tuple[Callable[[Any], Sequence[tf.Tensor]], Sequence[tf.DType]]
"""A function that calls a traced function on one batch, and the dtypes of its results."""


def is_dense(spec: Any) -> bool:
    """Returns whether a batch consists of dense tensors of known rank, so that the chief can join several."""
    return all(
        isinstance(leaf, tf.TensorSpec) and leaf.shape.rank is not None and leaf.dtype.is_numpy_compatible
        for leaf in tf.nest.flatten(spec)
    )


class BatchLoop:
    """A traced loop. Batches and results are transferred as vectors, so their shapes may differ within a call.

    Args:
        prepare: Returns the step. The operations that it creates itself run once per call.
        spec: The structure of specs of one batch.
        fed_by_chief: Whether the loop is for `on_batches`, which requires `is_dense`, or for `on_iterator`.
        device: The device of the loop.
    """

    def __init__(self, prepare: Callable[[], Step], spec: Any, fed_by_chief: bool, device: str = HOST):
        self._spec, self._device = spec, device
        self._leaves = tf.nest.flatten(spec)
        if fed_by_chief:
            vectors = [tf.TensorSpec([None], leaf.dtype) for leaf in self._leaves]
            signature = [vectors, tf.TensorSpec([None, None], tf.int64)]
        else:
            signature = [tf.data.IteratorSpec(spec), tf.TensorSpec([], tf.int64)]

        def run(source: Any, extent: tf.Tensor) -> list[tf.Tensor]:
            compat.return_early()
            return (self._over_vectors if fed_by_chief else self._over_iterator)(prepare(), source, extent)

        self.function = tf.function(run, autograph=False).get_concrete_function(*signature)

    def on_iterator(self, iterator: tf.data.Iterator, count: tf.Tensor) -> tuple[list[Arrays], int]:
        """Returns the results of `count` batches, or of fewer at the end of the data, and the bytes transferred."""
        return _fetch(self.function(iterator, count))

    def on_batches(self, batches: Sequence[Any]) -> tuple[list[Arrays], int]:
        """Returns the results of some batches of the chief, and the bytes transferred."""
        table: list[list[int]] = [[] for _ in batches]
        vectors = []
        for leaf, parts in zip(self._leaves, zip(*map(tf.nest.flatten, batches), strict=True), strict=True):
            arrays, start = [np.asarray(part, leaf.dtype.as_numpy_dtype) for part in parts], 0
            for row, array in zip(table, arrays, strict=True):
                row += [start, array.size, *array.shape]
                start += array.size
            vectors.append(np.concatenate([array.ravel() for array in arrays]))
        with tf.device(None):
            tensors = [tf.constant(v, leaf.dtype) for v, leaf in zip(vectors, self._leaves, strict=True)]
            extent = tf.constant(table, tf.int64)
        results, num_bytes = _fetch(self.function(tensors, extent))
        return results, num_bytes + sum(map(_num_bytes, vectors))

    def _over_vectors(self, step: Step, vectors: list[tf.Tensor], table: tf.Tensor) -> list[tf.Tensor]:
        with tf.device(self._device):
            table, *vectors = map(tf.identity, [table, *vectors])
            count = tf.shape(table)[0]

        def read(index: tf.Tensor, state: Any) -> tuple[Any, Any]:
            widths = [width for leaf in self._leaves for width in (1, 1, leaf.shape.rank)]
            fields, parts = iter(tf.split(table[index], widths)), []
            for leaf, vector in zip(self._leaves, vectors, strict=True):
                start, size, shape = itertools.islice(fields, 3)
                parts.append(tf.ensure_shape(tf.reshape(tf.slice(vector, start, size), shape), leaf.shape))
            return tf.nest.pack_sequence_as(self._spec, parts), state

        return self._loop(step, lambda index, _: index < count, read, ())

    def _over_iterator(self, step: Step, iterator: tf.data.Iterator, count: tf.Tensor) -> list[tf.Tensor]:
        with tf.device(self._device):
            count, first = tf.cast(count, tf.int32), iterator.get_next_as_optional()

        def read(index: tf.Tensor, batch: tf.experimental.Optional) -> tuple[Any, Any]:
            return batch.get_value(), tf.cond(index + 1 < count, iterator.get_next_as_optional, lambda: batch)

        return self._loop(step, lambda index, batch: (index < count) & batch.has_value(), read, first)

    def _loop(
        self, step: Step, has_next: Callable[..., tf.Tensor], read: Callable[..., Any], state: Any
    ) -> list[tf.Tensor]:
        """Returns a vector with the rank and shape of every result, and one with the values of each output."""
        compute, dtypes = step

        def continues(index: tf.Tensor, state: Any, lists: list[tf.TensorArray]) -> tf.Tensor:
            with tf.device(self._device):
                return has_next(index, state)

        def body(index: tf.Tensor, state: Any, lists: list[tf.TensorArray]) -> tuple[Any, ...]:
            with tf.device(self._device):
                batch, state = read(index, state)
            outputs = compute(batch)
            with tf.device(self._device):
                shapes = [tf.shape(output, tf.int64) for output in outputs]
                header = tf.concat(
                    [part for shape in shapes for part in (tf.shape(shape, tf.int64), shape)], 0
                )
                vectors = [header, *(tf.reshape(output, [-1]) for output in outputs)]
                return index + 1, state, [one.write(index, v) for one, v in zip(lists, vectors, strict=True)]

        with tf.device(self._device):
            start = tf.constant(0)
            lists = [
                tf.TensorArray(dtype, 0, dynamic_size=True, infer_shape=False, element_shape=[None])
                for dtype in (tf.int64, *dtypes)
            ]
        _, _, lists = tf.while_loop(continues, body, (start, state, lists), parallel_iterations=1)
        with tf.device(self._device):
            return [one.concat() for one in lists]


def _fetch(outputs: Sequence[tf.Tensor]) -> tuple[list[Arrays], int]:
    header, *vectors = (output.numpy() for output in outputs)
    numbers, starts, arrays = iter(header.tolist()), [0] * len(vectors), []
    for rank, place in zip(numbers, itertools.cycle(range(len(vectors)))):
        shape, start = list(itertools.islice(numbers, rank)), starts[place]
        starts[place] += math.prod(shape)
        arrays.append(vectors[place][start : starts[place]].reshape(shape))
    results = [arrays[first : first + len(vectors)] for first in range(0, len(arrays), len(vectors))]
    return results, sum(map(_num_bytes, vectors))


def _num_bytes(vector: np.ndarray) -> int:
    return vector.nbytes + (sum(map(len, vector)) if vector.dtype == object else 0)
