"""The storage of variables of which each synchronous worker holds one shard."""

from __future__ import annotations

import functools
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.sharding.partition import Partition
from tfdist_ext._src.sharding.storage.base import Context, Gradient, Storage
from tfdist_ext._src.sharding.variable import RowShardedVariable


class OverWorkers(Storage):
    """Slices along one axis, which their workers update in place: a weight of a pipeline stage, or a sharded slot."""

    value: WorkerShards
    partition: Partition
    is_plain = False

    def __init__(self, variable: Any, value: WorkerShards):
        super().__init__(variable, value)
        self.partition = self.update_partition = value.partition

    @property
    def local_part(self) -> tf.Variable:
        """See `Storage`."""
        return self.value.shard

    def split_rows(self, gradient: Gradient) -> list[Gradient]:
        """See `Storage`."""
        return [self.partition.on(local).take(gradient) for local in range(self.partition.num_local)]

    def as_summed(self, gradient: Gradient) -> Gradient:
        """See `Storage`."""
        return sparse_gradients.summed(self.split(gradient)[0])

    def part_of_sum(self, gradient: Gradient, replica: int) -> Gradient:
        """See `Storage`."""
        if not self._is_left_to_the_first(replica):
            return super().part_of_sum(gradient, replica)
        values = tf.zeros(self.value.no_rows.shape, gradient.dtype)
        if not isinstance(gradient, tf.IndexedSlices):
            return values
        rows = sparse_gradients.distinct(tf.zeros([0], gradient.indices.dtype))
        return tf.IndexedSlices(values, rows, tf.constant(values.shape.as_list(), tf.int64))

    def showing_shard(self, replica: int) -> Context:
        """See `Storage`."""
        if self._is_left_to_the_first(replica):
            return compat.stored_in(self.variable, self.value.no_rows)
        return compat.stored_in(self.variable, self.shards[self.partition.on(replica).local])

    def _is_left_to_the_first(self, replica: int) -> bool:
        """The first local replica updates a shard in host memory. The others see one without rows."""
        return replica > 0 and self.partition.in_host_memory


class WorkerShards(RowShardedVariable):
    """The value of a variable that is sharded over workers.

    Attributes:
        storage_class: How it is updated.
        shard: This worker's part: in host memory, or mirrored over its devices. If the partition gives each device
            its own, these are in `variables`, and this is the first.
        partition: How the variable is divided.
        number: Its position in the order of creation.
    """

    number: int
    storage_class: type[OverWorkers] = OverWorkers
    shard: tf.Variable
    partition: Partition

    @functools.cached_property
    def no_rows(self) -> tf.Variable:
        """An empty variable that optimizers take for the shard."""
        with tf.init_scope(), tf.device(self.shard.device):
            return compat.temporary_variable(
                tf.zeros([0, *self.shape[1:]], self.dtype), stands_for=self.shard
            )
