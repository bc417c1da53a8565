"""Shards optimizer state and updates over the data-parallel workers (ZeRO stage 1).

Gradients are summed on the worker that owns a part of a variable. The optimizer updates a temporary variable with that
part, and all workers then gather the new values. With NCCL, each GPU of a worker owns a part of its own.

References:
    Rajbhandari, Rasley, Ruwase and He, "ZeRO: Memory Optimizations Toward Training Trillion Parameter Models", SC 2020.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.collectives.host_ops import HostCollectives
from tfdist_ext.keras_seams import known_code
from tfdist_ext.keras_seams.hooks import is_synchronous
from tfdist_ext.sharding import optimizer_plan, row_update, sparse_gradients
from tfdist_ext.sharding.layout import RowLayout
from tfdist_ext.sharding.partition import Partition, PartitionedInitializer
from tfdist_ext.synchronous.tables.variable import full_partition, over_workers, table_over_workers
from tfdist_ext.synchronous.worker_groups import WorkerGroups


class Assignment(NamedTuple):
    """The workers that update a variable.

    Attributes:
        variable: The variable.
        local: Divides what this worker holds of it over the data-parallel workers.
        slots: Divides its whole slots. Differs from `local` if the variable itself is sharded.
    """

    variable: keras.Variable
    local: Partition
    slots: Partition


_plans: weakref.WeakKeyDictionary[keras.Optimizer, dict[int, Assignment]] = weakref.WeakKeyDictionary()


def install() -> None:
    """Has optimizers that are built under `shard_optimizer=True` create sharded slots."""
    compat.replace(compat.KerasBaseOptimizer, "build", _planning)
    compat.replace(compat.KerasBaseOptimizer, "add_variable_from_reference", _sharding_slots)


def plan_of(optimizer: keras.Optimizer | None) -> dict[int, Assignment]:
    """Returns the assignments of a built optimizer by `id` of the variable; none unless it is sharded."""
    inner = [] if optimizer is None else compat.innermost_optimizers(optimizer)
    return {key: assignment for one in inner for key, assignment in _plans.get(one, {}).items()}


def partitions_of(optimizer: keras.Optimizer | None, variables: Sequence[Any]) -> list[Partition | None]:
    """Returns, for each variable, which workers need which part of its gradient; None if all need all of it."""
    plan = plan_of(optimizer)
    return [plan[id(v)].local if id(v) in plan else full_partition(v) for v in variables]


def is_elementwise(optimizer: keras.Optimizer) -> bool:
    """Returns whether the update of an element is known not to depend on other elements."""
    is_known = known_code.is_known(type(optimizer).update_step)
    return is_known and not isinstance(optimizer, row_update.NOT_ELEMENTWISE)


def is_shardable(variable: object) -> bool:
    """Returns whether a variable's update is divided. Gathering a lazy table would cost more than updating it."""
    if not isinstance(variable, keras.Variable) or variable.overwrite_with_gradient:
        return False
    if full_partition(variable) is not None:  # Its slots are sharded with it.
        return False
    is_table = sparse_gradients.is_summed(variable) or table_over_workers(variable) is not None
    return (
        variable.ndim > 0 and all(variable.shape) and tf.as_dtype(variable.dtype).is_floating and not is_table
    )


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
            _plans[self] = {id(assignment.variable): assignment for assignment in assignments}
        original(self, variables)

    return build


def _assign(
    optimizer: keras.Optimizer, variables: Sequence[keras.Variable], groups: WorkerGroups
) -> Iterator[Assignment]:
    assert groups.data is not None
    num_local = 1 if groups.data.on_devices is None else len(groups.data.on_devices.devices)
    size = groups.data.num_workers * num_local
    whole = [(v, request_for(optimizer, v, size)) for v in variables if over_workers(v) is None]
    plan = optimizer_plan.divide([request for _, request in whole], size)
    for (variable, request), sizes in zip(whole, plan, strict=True):
        partition = Partition(groups.data, RowLayout.contiguous(sizes), request.axis, num_local)
        yield Assignment(variable, partition, partition)
    sharded = [(v, stored.partition) for v in variables if (stored := over_workers(v)) is not None]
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
        if assignment := _plans.get(self, {}).get(id(reference_variable)):
            initializer = PartitionedInitializer(keras.initializers.get(initializer), assignment.slots)
        return original(self, reference_variable, name, initializer)

    return add_slot


def own_gradient(gradient: Any, partition: Partition | None) -> Any:
    """Returns this worker's part of a summed gradient, unless a reduce-scatter has already selected it."""
    if partition is None or not partition.layout.num_rows:
        return gradient
    if isinstance(gradient, tf.IndexedSlices):
        part = partition.take(gradient)
        # GPUs compile the update only for rows that are known to be distinct.
        has_rows = partition.layout.shard_sizes[partition.rank] > 0
        if (
            has_rows
            and sparse_gradients.is_distinct(gradient.indices)
            and tf.config.get_visible_devices("GPU")
        ):
            sparse_gradients.distinct(part.indices)
        return part
    is_part = gradient.shape[partition.axis] == partition.layout.shard_sizes[partition.rank]
    return gradient if is_part else partition.take(gradient)


def current_parts(assignments: Sequence[Assignment], local: int) -> list[tf.Tensor]:
    """Returns the parts of variables that a local replica updates."""
    copies = [compat.current_component(compat.stored(one.variable)) for one in assignments]
    return [
        one.local.on(local).take(copy.read_value()) for one, copy in zip(assignments, copies, strict=True)
    ]


@contextlib.contextmanager
def updating_parts(
    assignments: Sequence[Assignment], parts: Sequence[tf.Tensor]
) -> Iterator[list[tf.Variable]]:
    """Shows the optimizer temporary variables with the given parts, in place of the whole variables."""
    with contextlib.ExitStack() as stack:
        temporaries = []
        for (variable, _, _), part in zip(assignments, parts, strict=True):
            temporaries.append(compat.temporary_variable(part, stands_for=compat.stored(variable)))
            stack.enter_context(compat.stored_in(variable, temporaries[-1]))
        yield temporaries
