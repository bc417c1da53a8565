"""Describes how one axis of a variable is divided over a group of workers."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.variable import locate, resized, rows_of_shard


@dataclasses.dataclass(frozen=True, eq=False)
class Partition:
    """Rank `i` of `host` holds shard `i` of `layout`, whose rows are the indices along `axis`.

    Attributes:
        num_local: If above one, each worker holds so many consecutive shards, one on each of its devices.
        local: The device whose shard is "this worker's".
        in_host_memory: Whether a worker holds its shard once, on its CPU, and not on each of its devices.
    """

    host: HostCollectives
    layout: RowLayout
    axis: int = 0
    num_local: int = 1
    local: int = 0
    in_host_memory: bool = False

    @classmethod
    def owned_by(cls, host: HostCollectives, rank: int, length: int) -> Partition:
        """Returns the partition in which one worker holds everything, and the others an empty shard."""
        return cls(host, RowLayout(host.num_workers, [(rank, length)]))

    @property
    def rank(self) -> int:
        """The index of this worker's shard."""
        return self.host.group.rank * self.num_local + self.local

    def on(self, local: int) -> Partition:
        """Returns the partition as a local replica sees it."""
        return self if self.num_local == 1 else dataclasses.replace(self, local=local)

    def of_workers(self) -> Partition:
        """Returns the partition in which the shards of each worker's devices are joined."""
        runs = [(block.shard // self.num_local, block.size) for block in self.layout.blocks]
        return Partition(self.host, RowLayout(self.host.num_workers, runs), self.axis)

    @property
    def owner(self) -> int | None:
        """The rank that holds everything, if there is one."""
        return self.layout.blocks[0].shard if len(self.layout.blocks) == 1 else None

    def shape_of(self, shape: Sequence[int], rank: int | None = None) -> tuple[int, ...]:
        """Returns the shape of a worker's shard; by default, of this worker's."""
        return resized(shape, self.axis, self.layout.shard_sizes[self.rank if rank is None else rank])

    def take(self, whole: tf.Tensor | tf.IndexedSlices) -> tf.Tensor | tf.IndexedSlices:
        """Returns this worker's part of a value or a gradient."""
        if not isinstance(whole, tf.IndexedSlices):
            return rows_of_shard(whole, self.layout, self.rank, self.axis)
        if self.axis:
            values = self.take(whole.values)
            rest = tf.constant(values.shape.as_list()[1:], whole.dense_shape.dtype)
            return tf.IndexedSlices(values, whole.indices, tf.concat([whole.dense_shape[:1], rest], 0))
        owners, rows = locate(self.layout, whole.indices)
        is_own = owners == self.rank
        shape = tf.constant(self.shape_of(whole.values.shape), tf.int64)
        return tf.IndexedSlices(whole.values[is_own], rows[is_own], shape)


@dataclasses.dataclass
class PartitionedInitializer:
    """Asks the strategy to create only this worker's shard of a variable.

    Attributes:
        initializer: The initializer of the whole variable.
        partition: How the variable is divided.
        variable_class: The constructor of a `WorkerShardedVariable` subclass, if any.
    """

    initializer: Callable[..., Any]
    partition: Partition
    variable_class: Callable[..., Any] | None = None

    def __call__(self, shape: tuple[int, ...], dtype: str | None = None) -> Any:
        """Returns the whole initial value."""
        return self.initializer(shape, dtype=dtype)
