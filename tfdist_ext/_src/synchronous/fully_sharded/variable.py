"""Weights that are stored in shards and that layers use as if they were whole."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.sharding import optimizer_plan
from tfdist_ext._src.sharding.initial_values import InitialValue
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.partition import Partition, PartitionedInitializer
from tfdist_ext._src.sharding.storage.fully_sharded import FullySharded
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.plan import Communicates
from tfdist_ext._src.synchronous.fully_sharded import gathers, reading
from tfdist_ext._src.synchronous.sharded_variable import WorkerShardedVariable


class GatheredVariable(WorkerShardedVariable):
    """A weight that each read gathers. Its gradient is whole, and that of this worker's examples."""

    converts_to_tensor = True
    reads_by_rows = False  # Only a read of the whole value records a gradient.

    def __init__(self, shard: tf.Variable, partition: Partition, name: str):
        super().__init__(shard, partition, name)
        self.number = gathers.next_number(partition.host)

    @property
    def handle(self) -> tf.Tensor:
        """What identifies the weight as the source of a gradient."""
        return compat.current_component(self.shard).handle

    def read_part(self) -> tf.Tensor:
        """See `gathers.Weight`."""
        component = compat.current_component(self.shard)
        with tf.device(component.device):
            part = tf.raw_ops.ReadVariableOp(resource=component.handle, dtype=self.dtype)
        part.set_shape(component.shape)
        return part

    def read_value(self) -> tf.Tensor:
        """Gathers the whole value. Runs on every worker."""
        replica = replica_state.current_replica()
        if trace_lib.current() is not None:
            with compat.no_recording():  # Never executed; the analysis only needs a weight of this shape.
                value = tf.broadcast_to(tf.reduce_max(self.shard), self.shape)
        elif replica is not None and replica.guarded:
            raise Communicates
        else:
            value = reading.read(self)
        if self.dtype.is_floating:
            compat.record_read(compat.current_component(self.shard), value)
        return value


class FullyShardedVariable(GatheredVariable):
    """A weight that is divided over the data-parallel workers, with its gradient and its slots."""

    storage_class = FullySharded


def division_of(shape: tuple[int, ...], dtype: tf.DType, num_workers: int) -> tuple[int, list[int]] | None:
    """Returns the axis of a weight and each worker's length along it. Vectors are small, and stay whole."""
    if len(shape) < 2 or not all(shape) or not (dtype.is_floating or dtype in (tf.int8, tf.uint8)):
        return None
    # TensorFlow cannot read float16 from a checkpoint if it is sliced along another axis.
    axis = 0 if dtype == tf.float16 else optimizer_plan.choose_axis(shape, num_workers)
    return axis, optimizer_plan.even_sizes(shape[axis], num_workers)


def request_sharding(arguments: Mapping[str, Any], host: HostCollectives) -> None:
    """Marks the initial value among the arguments of a new variable for sharding, if it is that of a weight."""
    initial = arguments.get("initial_value")
    is_metric = arguments.get("synchronization") == tf.VariableSynchronization.ON_READ
    is_metric |= arguments.get("aggregation") == tf.VariableAggregation.SUM
    if not isinstance(initial, InitialValue) or is_metric or arguments.get("colocate_with") is not None:
        return
    division = division_of(initial.shape, initial.dtype, host.num_workers)
    if division is not None and initial.table is None and initial.partitioned is None:
        axis, sizes = division
        partition = Partition(host, RowLayout.contiguous(sizes), axis)
        initial.partitioned = PartitionedInitializer(initial, partition, FullyShardedVariable)
