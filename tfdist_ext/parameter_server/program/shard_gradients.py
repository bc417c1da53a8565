"""Converts between the gradient of a sharded variable and the gradients of its shards."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.sharding.sparse_gradients import distinct
from tfdist_ext.sharding.variable import ids_of_rows, join_shards, layout_of, locate, rows_of_shard, shards_of

Gradient: TypeAlias = tf.Tensor | tf.IndexedSlices


def sharded_whole(variable: keras.Variable, parts: Sequence[Gradient]) -> Gradient:
    """Returns the gradient of a variable, given one for each shard in which no row is repeated."""
    if len(parts) == 1:
        return parts[0]
    layout = layout_of(compat.stored(variable))
    if not isinstance(parts[0], tf.IndexedSlices):
        return join_shards(parts, layout)
    return tf.IndexedSlices(
        tf.concat([part.values for part in parts], axis=0),
        distinct(
            tf.concat([ids_of_rows(layout, shard, part.indices) for shard, part in enumerate(parts)], 0)
        ),
        tf.constant(variable.shape.as_list(), tf.int64),
    )


def split_whole(variable: keras.Variable, gradient: Gradient) -> list[Gradient]:
    """Returns one gradient for each shard of a variable; sparse ones index the rows of their shard."""
    shards = shards_of(variable)
    if len(shards) == 1:
        return [gradient]
    layout = layout_of(compat.stored(variable))
    if not isinstance(gradient, tf.IndexedSlices):
        gradient = tf.ensure_shape(gradient, variable.shape)
        return [rows_of_shard(gradient, layout, shard) for shard in range(len(shards))]
    owners, local = locate(layout, tf.convert_to_tensor(gradient.indices))
    values = tf.dynamic_partition(gradient.values, owners, len(shards))
    rows = tf.dynamic_partition(local, owners, len(shards))
    shapes = [tf.constant(shard.shape.as_list(), tf.int64) for shard in shards]
    return [tf.IndexedSlices(*part) for part in zip(values, rows, shapes, strict=True)]
