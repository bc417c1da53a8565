"""Pads each worker's examples to the longest example of the global batch.

A worker knows only the shapes of the examples that it has preprocessed. The largest ones come from the input exchange.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data.preprocessing.map_function import on_element


@dataclasses.dataclass(frozen=True)
class JointPadding:
    """The stages around the exchange, for elements of `early_split.own_examples`.

    Attributes:
        stage: The user's `padded_batch`.
        complete: Turns a dataset of fully padded elements into the local pipeline.
        is_cached: Whether the results are cached.
        length: The number of batches if all workers know it, else -1.
    """

    stage: tf.data.Dataset
    complete: Callable[[tf.data.Dataset], tf.data.Dataset]
    is_cached: bool
    length: int

    def extents(self, element: Any) -> tf.Tensor:
        """Returns the dimensions of all components, without the batch dimension, as one vector."""
        return tf.concat([tf.shape(leaf, tf.int64)[1:] for leaf in tf.nest.flatten(element[0])], axis=0)

    def finish(self, exchanged: tf.data.Dataset) -> tf.data.Dataset:
        """Returns the local pipeline, given pairs of an element and the maximum of all workers' `extents`."""

        def pad(pair: tuple[Any, tf.Tensor]) -> Any:
            (batch, context), extents = pair
            leaves, values = tf.nest.flatten(batch), compat.padding_values(self.stage)
            targets = tf.split(extents, [leaf.shape.rank - 1 for leaf in leaves])
            padded = [_pad(*arguments) for arguments in zip(leaves, targets, values, strict=True)]
            return tf.nest.pack_sequence_as(batch, padded), context

        return self.complete(exchanged.map(on_element(pad, exchanged)))


def _pad(leaf: tf.Tensor, extents: tf.Tensor, value: tf.Tensor) -> tf.Tensor:
    if leaf.shape[1:].is_fully_defined():
        return leaf
    missing = tf.pad(extents - tf.shape(leaf, tf.int64)[1:], [[1, 0]])
    amounts = tf.stack([tf.zeros_like(missing), missing], axis=1)
    return tf.ensure_shape(tf.raw_ops.PadV2(input=leaf, paddings=amounts, constant_values=value), leaf.shape)
