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
        return join_shards([shard.read_value() for shard in self.variables], self.layout)

    def route(self, ids: tf.Tensor) -> tuple[list[tf.Tensor], tf.Tensor]:
        """See `compat.CustomShardedVariable.route`."""
        self._check_addressable()
        owners, rows = locate(self.layout, ids)
        return tf.dynamic_partition(rows, owners, len(self.variables)), owners

    def sparse_read(self, indices: Any, name: str | None = None) -> tf.Tensor:
        """Returns the rows with the given IDs, in their order."""
        self._check_addressable()
        return read_rows(self, tf.convert_to_tensor(indices))

    def _check_addressable(self) -> None:
        if len(self.shard_indices) < len(self.layout.shard_sizes):
            raise NotImplementedError(
                f"Direct access to rows of `{self.name}` is unsupported. Call its layer instead."
            )

    def split(self, value: Any) -> list[tf.Tensor]:
        """Returns the part of a value of the whole table that belongs to each of `variables`."""
        value = tf.ensure_shape(tf.convert_to_tensor(value, self.dtype), self.shape)
        return [rows_of_shard(value, self.layout, shard) for shard in self.shard_indices]


def layout_of(value: tf.Variable | compat.ShardedVariable) -> RowLayout:
    """Returns the layout of what a Keras variable stores; an unsharded variable is one shard."""
    if isinstance(value, RowShardedVariable):
        return value.layout
    shards = value.variables if isinstance(value, compat.ShardedVariable) else [value]
    return RowLayout.contiguous([shard.shape[0] for shard in shards])


def read_rows(value: tf.Variable | compat.ShardedVariable, ids: tf.Tensor) -> tf.Tensor:
    """Gathers rows on the tasks that hold them."""
    shards = value.variables if isinstance(value, compat.ShardedVariable) else [value]
    if len(shards) == 1:  # Includes any variable while a SavedModel is traced.
        return shards[0].sparse_read(ids)
    owners, rows = locate(layout_of(value), tf.reshape(ids, [-1]))
    order, wanted = (tf.dynamic_partition(x, owners, len(shards)) for x in (tf.range(tf.size(rows)), rows))
    found = tf.dynamic_stitch(order, [s.sparse_read(some) for s, some in zip(shards, wanted, strict=True)])
    found = tf.reshape(found, tf.concat([tf.shape(ids), tf.constant(value.shape.as_list()[1:], tf.int32)], 0))
    return tf.ensure_shape(found, ids.shape.concatenate(value.shape[1:]))


def join_shards(shards: Sequence[tf.Tensor], layout: RowLayout) -> tf.Tensor:
    """Returns the whole table. A single tensor is the whole table already, as while a SavedModel is traced."""
    if len(shards) == 1:
        return shards[0]
    return tf.concat([shards[b.shard][b.offset : b.offset + b.size] for b in layout.blocks], 0)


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


def ids_of_rows(layout: RowLayout, shard: int, rows: tf.Tensor) -> tf.Tensor:
    """Inverts `locate` for a vector of rows of one shard."""
    own = layout.owners == shard
    offsets = tf.constant((layout.starts + layout.shifts)[own], rows.dtype)
    block = tf.searchsorted(offsets, rows, side="right") - 1
    return rows - tf.gather(tf.constant(layout.shifts[own], rows.dtype), block)


def shards_of(variable: keras.Variable) -> list[tf.Variable]:
    """Returns the `tf.Variable`s that hold a Keras variable: one, or its shards."""
    value = compat.stored(variable)
    return list(value.variables) if isinstance(value, compat.ShardedVariable) else [value]


def is_sharded(variable: keras.Variable | tf.Variable) -> bool:
    """Returns whether a variable is a Keras variable with several shards."""
    return not isinstance(variable, tf.Variable) and isinstance(
        compat.stored(variable), compat.ShardedVariable
    )
