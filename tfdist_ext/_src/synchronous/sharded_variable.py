"""Creates and reads a variable of which each worker holds one shard."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Self, TypeGuard

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.host_ops import HOST
from tfdist_ext._src.sharding.initial_values import InitialValue
from tfdist_ext._src.sharding.partition import Partition
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.sharding.storage.by_rows import RowsOverWorkers
from tfdist_ext._src.sharding.storage.over_workers import WorkerShards
from tfdist_ext._src.sharding.variable import along, resized, rows_per_chunk
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.inputs import fingerprints
from tfdist_ext._src.synchronous.tables import lookups
from tfdist_ext._src.synchronous.tables.spreading import layout_of_new_table
from tfdist_ext._src.synchronous.worker_groups import WorkerGroups

_numbers = itertools.count()


class WorkerShardedVariable(WorkerShards):
    """A table, model-parallel weight or optimizer slot that is sharded over workers.

    Attributes:
        host: The collectives of the workers that it is divided over.
        assigned: Fingerprint of the last whole value that was assigned and of later rows, which workers compare.
    """

    spans_workers = True
    _how_to_read = "Read it in a callback on every worker."

    def __init__(
        self, shard: tf.Variable, partition: Partition, name: str, others: Sequence[tf.Variable] = ()
    ):
        ranks = [partition.on(local).rank for local in range(partition.num_local)]
        super().__init__([shard, *others], partition.layout, name, ranks, partition.axis)
        self.shard, self.partition, self.host, self.assigned = shard, partition, partition.host, "nothing"
        self.number = next(_numbers)

    def split(self, value: Any) -> list[tf.Tensor]:
        """See `RowShardedVariable.split`."""
        if self.partition.in_host_memory:
            lookups.check_assignable(self.name)
        if isinstance(value, WorkerShardedVariable) and value.partition is self.partition:
            return [shard.read_value() for shard in value.variables]
        value = tf.convert_to_tensor(value, self.dtype)
        if tf.executing_eagerly():
            self.assigned = fingerprints.of_tensor(value)
        return super().split(value)

    def read_value(self) -> tf.Tensor:
        """Gathers the whole table. Runs on every worker, outside of steps."""
        if _is_in_step():
            raise NotImplementedError(
                f"`{self.name}` is sharded over workers, so a step or `tf.function` cannot read all of it. "
                + self._how_to_read
            )
        return tf.convert_to_tensor(self.numpy())

    def numpy(self) -> np.ndarray:
        """Gathers the whole table. Runs on every worker."""
        return self.join([compat.read_without_copy(_copies(v)[0]) for v in self.variables])

    def join(self, own: Sequence[Any]) -> np.ndarray:
        """Like `numpy`, given the values of this worker's shards."""
        group, whole = self.host.group, np.empty(self.shape, self.dtype.as_numpy_dtype)
        name = "read of a sharded variable (call `get_weights`, `save` and `export` on every worker)"
        chunk = rows_per_chunk((1, *resized(self.shape, self.axis, 1)), self.dtype)
        for index in range(len(self.layout.shard_sizes)):
            rank, local = divmod(index, len(own))
            for _, start, offset, size in self.layout.blocks_of(index, chunk):
                target = whole[along(self.axis, start, size)]
                rows = own[local][along(self.axis, offset, size)] if rank == group.rank else target
                target[...] = group.broadcast(rows, root=rank, name=name)
        return whole

    @property
    def reads_by_rows(self) -> bool:
        """See `RowAccess`."""
        return len(self.variables) == 1 and not self.axis and not _is_in_step()

    def gather_rows(self, ids: tf.Tensor) -> tf.Tensor:
        """See `RowAccess`. Runs on every worker, each with its own IDs."""
        group, own = self.host.group, compat.read_without_copy(_copies(self.shard)[0])
        name = "read of rows of a sharded variable (index it on every worker)"
        requests = group.all_gather(ids.numpy().reshape(-1).astype(np.int64), name=name)
        self.checked(tf.constant(np.concatenate(requests)))  # All workers raise the error.
        located = [self.layout.locate(request) for request in requests]
        served = [tf.gather(own, rows[owners == group.rank]).numpy().reshape(-1) for owners, rows in located]
        owners = located[group.rank][0]
        found = np.empty((len(owners), *self.shape[1:]), self.dtype.as_numpy_dtype)
        for rank, rows in enumerate(group.all_to_all(served, name=name)):
            found[owners == rank] = rows.reshape(-1, *self.shape[1:])
        return tf.constant(found.reshape([*ids.shape, *self.shape[1:]]))

    def scatter_rows(self, scatter: Callable[..., object], ids: tf.Tensor, values: tf.Tensor) -> None:
        """See `RowAccess`. Runs on every worker with the same arguments, and does not communicate."""
        self._require_outside_of_steps()
        super().scatter_rows(scatter, ids, values)
        # Otherwise each later read of the shard would copy it.
        for copy in (copy for shard in self.variables for copy in _copies(shard)):
            tf.raw_ops.DisableCopyOnRead(resource=copy.handle)
        parts = self.assigned, scatter.__name__, *map(fingerprints.of_tensor, (ids, values))
        self.assigned = fingerprints.of_bytes(" ".join(parts).encode())

    def assign_elements(self, key: Any, value: Any, name: str | None = None) -> Self:
        """See `RowAccess`. Runs on every worker with the same arguments."""
        self._require_outside_of_steps()
        return super().assign_elements(key, value)

    def _require_outside_of_steps(self) -> None:
        if _is_in_step():
            raise NotImplementedError(
                f"Cannot assign rows of `{self.name}`: it is sharded over workers, and this is a step or "
                "`tf.function`. Assign them in a callback on every worker."
            )

    def check_exportable(self) -> None:
        """See `compat.CustomShardedVariable.check_exportable`."""
        raise NotImplementedError(
            f"`{self.name}` is sharded over workers and cannot be part of a SavedModel. Call `model.export` on every "
            "worker, or restore a checkpoint in a single process and export there."
        )


class _Table(WorkerShardedVariable):
    storage_class = RowsOverWorkers
    _how_to_read = (
        "Tied weights are unsupported: call the layer with the IDs that you need, or pass "
        "`shard_over_workers=False`."
    )


def _copies(shard: tf.Variable) -> Sequence[tf.Variable]:
    return shard.values if isinstance(shard, compat.DistributedVariable) else [shard]


def _is_in_step() -> bool:
    return not tf.executing_eagerly() or replica_state.current_replica() is not None


def is_requested(initial: object, beside: object) -> TypeGuard[InitialValue]:
    """Returns whether a new variable is to be sharded, or is a slot with the shape or the rows of a sharded one."""
    if not isinstance(initial, InitialValue):
        return False
    if initial.partitioned is not None:
        return True
    if isinstance(beside, WorkerShardedVariable):
        return beside.shape == initial.shape or (not beside.axis and beside.shape[:1] == initial.shape[:1])
    return initial.table is not None and initial.table.over_workers


def create(
    initial: InitialValue,
    beside: object,
    groups: WorkerGroups,
    devices: Sequence[str],
    create_shard: Callable[[tf.Tensor, str | None], tf.Variable],
) -> WorkerShardedVariable:
    """Creates a variable for which `is_requested` is true. Runs on every worker.

    `create_shard` takes the initial value and a device, or None for a shard that all of the worker's `devices` mirror.
    """
    is_table = initial.table is not None and initial.table.over_workers
    kind: Callable[..., WorkerShardedVariable] = _Table if is_table else WorkerShardedVariable
    if is_table and groups.model is not None:
        raise ValueError(
            f"`{initial.path}` has `shard_over_workers=True`, which is unsupported with {groups.layout}. Set it to "
            "False; under tensor parallelism, use `VocabularyParallelEmbedding`."
        )
    if initial.partitioned is not None:
        partition, kind = initial.partitioned.partition, initial.partitioned.variable_class or kind
    elif isinstance(beside, WorkerShardedVariable):
        partition = beside.partition
    else:
        assert groups.world is not None
        partition = Partition(groups.world, layout_of_new_table(initial, groups.world), in_host_memory=True)
    duplicates = groups.holding_same_shard(partition.host)
    shards = []
    with tf.init_scope():
        for local in range(partition.num_local):
            with tf.device(HOST):
                value = _initial_shard(initial, partition.on(local))
                if duplicates is not None and not initial.is_constant:
                    value = duplicates.broadcast(value, "variable/shard")
            device = devices[local] if partition.num_local > 1 else None
            shards.append(create_shard(value, HOST if partition.in_host_memory else device))
        variable = kind(shards[0], partition, initial.path, *([shards[1:]] if shards[1:] else []))
    variable.is_duplicate = duplicates is not None and duplicates.group.rank > 0
    return variable


def _initial_shard(initial: InitialValue, partition: Partition) -> tf.Tensor:
    if partition.owner == partition.rank:
        return tf.convert_to_tensor(initial(), initial.dtype)
    if partition.owner is not None:
        return tf.zeros(partition.shape_of(initial.shape), initial.dtype)
    value = initial.shard(partition.layout, partition.rank, partition.axis)
    if value is not None:
        return value
    return partition.take(
        partition.host.broadcast(tf.convert_to_tensor(initial(), initial.dtype), "variable/table")
    )


@contextlib.contextmanager
def gathered(model: keras.Model) -> Iterator[None]:
    """Temporarily gives a model whole copies of its sharded variables. Runs on every worker."""
    with contextlib.ExitStack() as stack:
        for variable in model.variables:
            if (storage := storage_of(variable)).partition is not None:
                extended = compat.strategy_of(model).extended
                whole = extended.make_own_variable(storage.value.numpy(), variable.name, HOST)
                stack.enter_context(compat.stored_in(variable, whole))
        yield
