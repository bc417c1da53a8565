"""Shards optimizer state and updates over the data-parallel workers (ZeRO stage 1).

Gradients are summed on the worker that owns a part of a variable. The optimizer updates a temporary variable with that
part, and all workers then gather the new values. With NCCL, each GPU of a worker owns a part of its own.

References:
    Rajbhandari, Rasley, Ruwase and He, "ZeRO: Memory Optimizations Toward Training Trillion Parameter Models", SC 2020.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.sharding import optimizer_plan, row_update, sparse_gradients
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.partition import Partition, PartitionedInitializer
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.sharding.storage.sharded_slots import Assignment, plans
from tfdist_ext._src.step.keras import known_code
from tfdist_ext._src.step.keras.hooks import is_synchronous
from tfdist_ext._src.synchronous.worker_groups import WorkerGroups


def install() -> None:
    """Has optimizers that are built under `shard_optimizer=True` create sharded slots."""
    compat.replace(compat.KerasBaseOptimizer, "build", _planning)
    compat.replace(compat.KerasBaseOptimizer, "add_variable_from_reference", _sharding_slots)


def is_elementwise(optimizer: keras.Optimizer) -> bool:
    """Returns whether the update of an element is known not to depend on other elements."""
    is_known = known_code.is_known(type(optimizer).update_step)
    return is_known and not isinstance(optimizer, row_update.NOT_ELEMENTWISE)


def is_shardable(variable: object) -> bool:
    """Returns whether the optimizer divides a variable's update. Gathering a lazy table would cost more than that."""
    if not isinstance(variable, keras.Variable) or variable.overwrite_with_gradient:
        return False
    storage = storage_of(variable)
    if storage.sum_partition is not None or storage.sums_repeated_ids or storage.exchanges_rows:
        return False
    return variable.ndim > 0 and all(variable.shape) and tf.as_dtype(variable.dtype).is_floating


def request_for(
    optimizer: keras.Optimizer, variable: keras.Variable, num_workers: int
) -> optimizer_plan.Request:
    """Returns how a variable that every worker holds may be divided."""
    shape, is_whole = tuple(variable.shape), variable.constraint is not None or not is_elementwise(optimizer)
    # TensorFlow cannot read float16 from a checkpoint if it is sliced along another axis.
    is_by_rows = variable.dtype == "float16" or sparse_gradients.is_row_wise(optimizer, variable)
    axis = 0 if is_whole or is_by_rows else optimizer_plan.choose_axis(shape, num_workers)
    return optimizer_plan.Request(shape, axis, is_whole)


def _planning(original: Callable[..., None]) -> Callable[..., None]:
    def build(self: keras.Optimizer, variables: Sequence[Any]) -> None:
        strategy, *_ = *compat.strategies_of_optimizer(self), None
        if is_synchronous(strategy) and strategy.extended.shards_optimizer:
            assignments = _assign(self, list(filter(is_shardable, variables)), strategy.extended.groups)
            plans[self] = {id(assignment.variable): assignment for assignment in assignments}
        original(self, variables)

    return build


def _assign(
    optimizer: keras.Optimizer, variables: Sequence[keras.Variable], groups: WorkerGroups
) -> Iterator[Assignment]:
    assert groups.data is not None
    num_local = 1 if groups.data.on_devices is None else len(groups.data.on_devices.devices)
    size = groups.data.num_workers * num_local
    whole = [(v, request_for(optimizer, v, size)) for v in variables if storage_of(v).partition is None]
    plan = optimizer_plan.divide([request for _, request in whole], size)
    for (variable, request), sizes in zip(whole, plan, strict=True):
        partition = Partition(groups.data, RowLayout.contiguous(sizes), request.axis, num_local)
        yield Assignment(variable, partition, partition)
    sharded = [(v, held) for v in variables if (held := storage_of(v).partition) is not None]
    for host in dict.fromkeys(partition.host for _, partition in sharded):
        same = [(v, partition) for v, partition in sharded if partition.host is host]
        yield from _assign_shards(optimizer, same, groups.data, groups.in_all_copies(host))


def _assign_shards(
    optimizer: keras.Optimizer,
    sharded: Sequence[tuple[keras.Variable, Partition]],
    data: HostCollectives,
    union: HostCollectives,
) -> Iterator[Assignment]:
    """Divides the shards of variables that are split over the same workers further, along the same axis."""
    size, num_parts = data.num_workers, union.num_workers // data.num_workers
    requests = [(request_for(optimizer, v, size), p) for v, p in sharded]
    plans = [
        optimizer_plan.divide(
            [
                optimizer_plan.Request(p.shape_of(one.shape, part), p.axis, one.is_whole)
                for one, p in requests
            ],
            size,
        )
        for part in range(num_parts)
    ]
    for (variable, partition), by_part in zip(sharded, zip(*plans, strict=True), strict=True):
        runs = [(copy * num_parts + i, by_part[i][copy]) for i in range(num_parts) for copy in range(size)]
        yield Assignment(
            variable,
            Partition(data, RowLayout.contiguous(by_part[partition.rank]), partition.axis),
            Partition(union, RowLayout(union.num_workers, runs), partition.axis),
        )


def _sharding_slots(original: Callable[..., keras.Variable]) -> Callable[..., keras.Variable]:
    def add_slot(
        self: keras.Optimizer, reference_variable: Any, name: str | None = None, initializer: Any = "zeros"
    ) -> keras.Variable:
        if assignment := plans.get(self, {}).get(id(reference_variable)):
            initializer = PartitionedInitializer(keras.initializers.get(initializer), assignment.slots)
        return original(self, reference_variable, name, initializer)

    return add_slot
