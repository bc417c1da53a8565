"""The storage of variables that are sharded by rows, which lookups and sparse gradients address."""

from __future__ import annotations

from collections.abc import Sequence

import keras
import tensorflow as tf

from tfdist_ext.sharding import slots, sparse_gradients
from tfdist_ext.sharding.layout import RowLayout
from tfdist_ext.sharding.storage.base import Gradient, Storage
from tfdist_ext.sharding.storage.over_workers import OverWorkers
from tfdist_ext.sharding.variable import ids_of_rows, join_shards, layout_of, locate, rows_of_shard


class RowsOnServers(Storage):
    """Shards that one process can address, as the chief does on parameter servers."""

    is_plain = False

    def locate(self, ids: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        """See `Storage`."""
        return locate(layout_of(self.value), ids)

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
    def routing_layout(self) -> RowLayout:
        """The layout from which the owner of an ID follows."""
        return self.partition.layout

    def check_optimizer(self, optimizer: keras.Optimizer) -> None:
        """See `Storage`."""
        slots.check_layouts(optimizer, self.variable)
