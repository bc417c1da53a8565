"""The storage of variables that are sharded by rows, which lookups and sparse gradients address."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import slots, sparse_gradients
from tfdist_ext._src.sharding.stacking import joined
from tfdist_ext._src.sharding.storage.base import Gradient, Storage, TableShard
from tfdist_ext._src.sharding.storage.over_workers import OverWorkers
from tfdist_ext._src.sharding.variable import ids_of_rows, join_shards, layout_of, locate, rows_of_shard


class RowsOnServers(Storage):
    """Shards that one process can address, as the chief does on parameter servers."""

    is_plain = False

    def split_rows(self, gradient: Gradient) -> list[Gradient]:
        """See `Storage`."""
        shards = self.shards
        if len(shards) == 1:
            return [gradient]
        layout = layout_of(self.value)
        if not isinstance(gradient, tf.IndexedSlices):
            gradient = tf.ensure_shape(gradient, self.value.shape)
            return [rows_of_shard(gradient, layout, shard) for shard in range(len(shards))]
        owners, rows = locate(layout, tf.convert_to_tensor(gradient.indices))
        parts = (tf.dynamic_partition(tensor, owners, len(shards)) for tensor in (gradient.values, rows))
        shapes = [tf.constant(shard.shape.as_list(), tf.int64) for shard in shards]
        return list(map(tf.IndexedSlices, *parts, shapes))

    def join_rows(self, parts: Sequence[Gradient]) -> Gradient:
        """See `Storage`."""
        if len(parts) == 1:
            return parts[0]
        layout = layout_of(self.value)
        if not isinstance(parts[0], tf.IndexedSlices):
            return join_shards(parts, layout)
        rows = [ids_of_rows(layout, shard, part.indices) for shard, part in enumerate(parts)]
        return tf.IndexedSlices(
            tf.concat([part.values for part in parts], 0),
            sparse_gradients.distinct(tf.concat(rows, 0)),
            tf.constant(self.value.shape.as_list(), tf.int64),
        )


class RowsOverWorkers(OverWorkers):
    """A table whose rows workers with different examples look up on each other."""

    exchanges_rows = True
    optimizer_advice = (
        "For a custom `update_step` that treats rows independently, pass `lazy=True` to the layer."
    )

    @property
    def stack_key(self) -> Hashable:
        """See `Storage`. A stack's gradient reuses the routing of its lookups if it has the same tables and order."""
        return super().stack_key, self.variable.trainable

    @property
    def stack_order(self) -> int:
        """See `Storage`."""
        return self.value.number

    @property
    def index_dtype(self) -> tf.DType:
        """See `Storage`."""
        return tf.int64

    def mark(self) -> list[tf.Tensor]:
        """See `Storage`. The tensor is the shard."""
        return [compat.read_without_copy(self.value.shard)]

    @classmethod
    def read(cls, shards: Sequence[TableShard], ids: Sequence[tf.Tensor]) -> tf.Tensor:
        """See `Storage`."""
        axis, pairs = tf.constant(0), zip(shards, ids, strict=True)
        return joined([tf.raw_ops.GatherV2(params=s.state[0], indices=own, axis=axis) for s, own in pairs])

    def check_optimizer(self, optimizer: keras.Optimizer) -> None:
        """See `Storage`."""
        slots.check_layouts(optimizer, self.variable)
