"""A variable whose rows are sharded over parameter servers or workers."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.row_access import RowAccess

CHUNK_BYTES = 4 << 20


class RowShardedVariable(RowAccess, compat.CustomShardedVariable):
    """A variable with the shape of the whole table, and the shards that this process can address.

    Args:
        variables: The addressable shards: all on the chief of parameter servers, one on a synchronous worker.
        layout: The shard of each row.
        name: Name for messages.
        shard_indices: The index of each of `variables` in the layout; all in order by default.
        axis: The axis whose indices are the layout's rows. It is 0 on parameter servers.

    Attributes:
        is_duplicate: Whether a worker with a lower rank holds the same shard, and saves it.
    """

    is_duplicate = False

    def __init__(
        self,
        variables: Sequence[tf.Variable],
        layout: RowLayout,
        name: str,
        shard_indices: Sequence[int] | None = None,
        axis: int = 0,
    ):
        super().__init__(list(variables), resized(variables[0].shape, axis, layout.num_rows), name)
        self.layout, self.axis = layout, axis
        self.shard_indices = list(range(len(variables)) if shard_indices is None else shard_indices)

    def read_value(self) -> tf.Tensor:
        """Returns the whole table."""
        return join_shards([shard.read_value() for shard in self.variables], self.layout)

    def gather_rows(self, ids: tf.Tensor) -> tf.Tensor:
        """See `RowAccess`."""
        return read_rows(self, self.checked(ids))

    def scatter_rows(self, scatter: Callable[..., object], ids: tf.Tensor, values: tf.Tensor) -> None:
        """See `RowAccess`."""
        ids = self.checked(ids)
        if self.axis:
            own = [
                (ids, rows_of_shard(values, self.layout, index, self.axis)) for index in self.shard_indices
            ]
        else:
            owners, rows = locate(self.layout, ids)
            parts = [tf.dynamic_partition(x, owners, len(self.layout.shard_sizes)) for x in (rows, values)]
            own = [(parts[0][index], parts[1][index]) for index in self.shard_indices]
        for shard, (indices, updates) in zip(self.variables, own, strict=True):
            for copy in shard.values if isinstance(shard, compat.DistributedVariable) else [shard]:
                with tf.device(copy.device):
                    scatter(resource=copy.handle, indices=indices, updates=updates)

    def split(self, value: Any) -> list[tf.Tensor]:
        """Returns the part of a value of the whole table that belongs to each of `variables`."""
        value = tf.ensure_shape(tf.convert_to_tensor(value, self.dtype), self.shape)
        return [rows_of_shard(value, self.layout, shard, self.axis) for shard in self.shard_indices]


class PartitionedVariable(compat.ShardedVariable):
    """TensorFlow's sharded variable, whose slices can also be assigned to, as those of a `tf.Variable`."""

    def __getitem__(self, key: Any) -> tf.Tensor:
        def assign(value: Any, name: str | None = None) -> PartitionedVariable:
            with tf.init_scope():
                by_rows = RowShardedVariable(self.variables, layout_of(self), self.name)
            by_rows[key].assign(value)
            return self

        if len(self.variables) == 1:  # While a SavedModel is traced, one variable stands for all shards.
            return self.variables[0][key]
        result = tf.identity(super().__getitem__(key))
        result.assign = assign
        return result

    def sparse_read(self, indices: Any, name: str | None = None) -> tf.Tensor:
        """Returns rows. In a SavedModel, TensorFlow's method would read all of them from the first shard."""
        read = self.variables[0].sparse_read if len(self.variables) == 1 else super().sparse_read
        return read(indices, name=name)

    def numpy(self) -> np.ndarray:
        """Returns the whole value."""
        return tf.convert_to_tensor(self).numpy()


def _joined_in_slices(value: PartitionedVariable, dtype: tf.DType | None = None, **_: Any) -> Any:
    # TensorFlow's own conversion bypasses `read_value` in eager mode.
    if not compat.reads_in_slices():
        return NotImplemented
    return tf.convert_to_tensor(tf.concat([shard.read_value() for shard in value.variables], 0), dtype)


tf.register_tensor_conversion_function(PartitionedVariable, _joined_in_slices, priority=99)


def resized(shape: Sequence[Any], axis: int, size: int) -> tuple[Any, ...]:
    """Returns a shape with another size along one axis."""
    sizes = list(shape)
    sizes[axis] = size
    return tuple(sizes)


def along(axis: int, start: int, size: int) -> tuple[slice, ...]:
    """Returns the index of consecutive entries of a non-negative axis."""
    return *[slice(None)] * axis, slice(start, start + size)


@dataclasses.dataclass(frozen=True)
class ShardedValue:
    """Where the rows of a variable are, for TensorFlow's sharded variables, this package's, and unsharded ones.

    Attributes:
        shards: The shards that this process can address.
        layout: The shard of each index along `axis`.
        indices: The index of each of `shards` in the layout.
        axis: The axis that is divided.
        is_duplicate: See `RowShardedVariable`.
    """

    shards: Sequence[tf.Variable]
    layout: RowLayout
    indices: Sequence[int]
    axis: int = 0
    is_duplicate: bool = False

    @classmethod
    def of(cls, variable: keras.Variable | tf.Variable | compat.ShardedVariable) -> ShardedValue:
        """Describes a variable that has at least one axis."""
        value = _stored(variable)
        shards = compat.parts_of(value)
        if isinstance(value, RowShardedVariable):
            return cls(shards, value.layout, value.shard_indices, value.axis, value.is_duplicate)
        return cls(shards, RowLayout.contiguous([shard.shape[0] for shard in shards]), range(len(shards)))


def _stored(
    variable: keras.Variable | tf.Variable | compat.ShardedVariable,
) -> tf.Variable | compat.ShardedVariable:
    return compat.stored(variable) if isinstance(variable, keras.Variable) else variable


def layout_of(variable: keras.Variable | tf.Variable | compat.ShardedVariable) -> RowLayout:
    """Returns the layout of a variable; an unsharded one is one shard."""
    return ShardedValue.of(variable).layout


def read_rows(value: tf.Variable | compat.ShardedVariable, ids: tf.Tensor) -> tf.Tensor:
    """Gathers rows on the tasks that hold them."""
    shards = compat.parts_of(value)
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


def rows_of_shard(whole: tf.Tensor, layout: RowLayout, shard: int, axis: int = 0) -> tf.Tensor:
    """Returns the rows of a whole table that belong to a shard."""
    own = list(layout.blocks_of(shard))
    if len(own) > 2 and tf.executing_eagerly():  # One operation is faster than one for each block.
        rows = np.concatenate([np.arange(block.start, block.start + block.size) for block in own])
        return tf.gather(whole, rows, axis=axis)
    blocks = [whole[along(axis, block.start, block.size)] for block in own]
    # The empty part forces a copy. A view would keep the whole value in memory.
    return tf.concat([whole[along(axis, 0, 0)], *blocks], axis)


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
    return compat.parts_of(compat.stored(variable))


def is_sharded(variable: keras.Variable | tf.Variable) -> bool:
    """Returns whether a variable is a Keras variable with several shards."""
    return not isinstance(variable, tf.Variable) and isinstance(
        compat.stored(variable), compat.ShardedVariable
    )
