"""Feeds tensors from Python into a `tf.data` pipeline.

`Dataset.from_generator` would do, but it lowers the allocator's trim threshold for the whole process.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.data.replicas.exchanging_pipeline import plain


class Feed:
    """Gives each iterator of a dataset its own generator. An iterator ends when its generator is garbage."""

    def __init__(self) -> None:
        self._generators: weakref.WeakValueDictionary[int, Iterator[Any]] = weakref.WeakValueDictionary()
        self._number = 0

    def set_next(self, generator: Iterator[Any]) -> None:
        """Sets the generator of the next iterator that is read."""
        self._number += 1
        self._generators[self._number] = generator

    def dataset(self, spec: Any) -> tf.data.Dataset:
        """Returns the dataset. Its elements are dense tensors that match `spec`."""
        specs = tf.nest.flatten(spec)

        def fetch(number: tf.Tensor) -> list[tf.Tensor]:
            element = next(self._generators.get(int(number), iter(())), None)
            if element is None:
                return [tf.constant(False), *(tf.zeros([], one.dtype) for one in specs)]
            return [tf.constant(True), *tf.nest.flatten(element)]

        @plain
        def numbers(_: tf.Tensor) -> tf.data.Dataset:
            number = tf.numpy_function(lambda: np.int64(self._number), [], tf.int64)
            return tf.data.Dataset.from_tensors(number).repeat()

        @plain
        def fetched(number: tf.Tensor) -> tuple[tf.Tensor, ...]:
            return tuple(tf.py_function(fetch, [number], [tf.bool, *(one.dtype for one in specs)]))

        @plain
        def has_value(flag: tf.Tensor, *_: tf.Tensor) -> tf.Tensor:
            return tf.reshape(flag, [])

        @plain
        def packed(_: tf.Tensor, *leaves: tf.Tensor) -> Any:
            shaped = [tf.ensure_shape(leaf, one.shape) for leaf, one in zip(leaves, specs, strict=True)]
            return tf.nest.pack_sequence_as(spec, shaped)

        return (
            tf.data.Dataset.from_tensors(0).flat_map(numbers).map(fetched).take_while(has_value).map(packed)
        )
