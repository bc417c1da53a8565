"""The storage of variables of which each synchronous worker holds one shard."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.sharding import sparse_gradients
from tfdist_ext.sharding.partition import Partition
from tfdist_ext.sharding.storage.base import Context, Gradient, Storage
from tfdist_ext.sharding.variable import RowShardedVariable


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

    def showing_shard(self, replica: int) -> Context:
        """See `Storage`."""
        return compat.stored_in(self.variable, self.shards[self.partition.on(replica).local])


class WorkerShards(RowShardedVariable):
    """The value of a variable that is sharded over workers.

    Attributes:
        storage_class: How it is updated.
        shard: This worker's part, mirrored over its devices. If the partition gives each device its own, these are in
            `variables`, and this is the first.
        partition: How the variable is divided.
        number: Its position in the order of creation.
    """

    number: int
    storage_class: type[OverWorkers] = OverWorkers
    shard: tf.Variable
    partition: Partition
