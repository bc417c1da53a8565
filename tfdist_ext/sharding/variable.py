"""A variable whose rows are sharded over parameter servers or workers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.sharding.layout import RowLayout

CHUNK_BYTES = 4 << 20


class RowShardedVariable(compat.CustomShardedVariable):
    """A variable with the shape of the whole table, and the shards that this process can address.

    Args:
        variables: The addressable shards: all on the chief of parameter servers, one on a synchronous worker.
        layout: The shard of each row.
        name: Name for messages.
        shard_indices: The index of each of `variables` in the layout; all in order by default.
    """

    def __init__(
        self,
        variables: Sequence[tf.Variable],
        layout: RowLayout,
        name: str,
        shard_indices: Sequence[int] | None = None,
    ):
        super().__init__(list(variables), layout.num_rows, name)
        self.layout = layout
        self.shard_indices = list(range(len(variables)) if shard_indices is None else shard_indices)

    def read_value(self) -> tf.Tensor:
        """Returns the whole table."""
        shards = [shard.read_value() for shard in self.variables]
        return tf.concat([shards[b.shard][b.offset : b.offset + b.size] for b in self.layout.blocks], 0)

    def split(self, value: Any) -> list[tf.Tensor]:
        """Returns the part of a value of the whole table that belongs to each of `variables`."""
        value = tf.ensure_shape(tf.convert_to_tensor(value, self.dtype), self.shape)
        return [rows_of_shard(value, self.layout, shard) for shard in self.shard_indices]


def rows_of_shard(whole: tf.Tensor, layout: RowLayout, shard: int) -> tf.Tensor:
    """Returns the rows of a whole table that belong to a shard."""
    return tf.concat([whole[:0], *(whole[b.start : b.start + b.size] for b in layout.blocks_of(shard))], 0)


def rows_per_chunk(shape: Sequence[int], dtype: tf.DType) -> int:
    """Returns how many rows of a table to process at a time."""
    return max(1, CHUNK_BYTES // max(1, tf.TensorShape(shape)[1:].num_elements() * dtype.size))


def locate(layout: RowLayout, ids: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    """Like `RowLayout.locate` for a vector in a graph; the shards are int32."""
    block = tf.searchsorted(tf.constant(layout.starts, ids.dtype), ids, side="right") - 1
    shifts = tf.gather(tf.constant(layout.shifts, ids.dtype), block)
    return tf.gather(tf.constant(layout.owners, tf.int32), block), ids + shifts


def shards_of(variable: keras.Variable) -> list[tf.Variable]:
    """Returns the `tf.Variable`s that hold a Keras variable: one, or its shards."""
    value = compat.stored(variable)
    return list(value.variables) if isinstance(value, compat.ShardedVariable) else [value]


def is_sharded(variable: keras.Variable | tf.Variable) -> bool:
    """Returns whether a variable is a Keras variable with several shards."""
    return not isinstance(variable, tf.Variable) and isinstance(
        compat.stored(variable), compat.ShardedVariable
    )
