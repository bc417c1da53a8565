"""Creates and reads a table of which each worker holds one shard."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, TypeGuard

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.collectives.host_ops import HostCollectives
from tfdist_ext.data import fingerprints
from tfdist_ext.keras_seams import replica_state
from tfdist_ext.sharding.initial_values import InitialValue
from tfdist_ext.sharding.layout import RowLayout
from tfdist_ext.sharding.variable import RowShardedVariable, rows_of_shard, rows_per_chunk


class WorkerShardedVariable(RowShardedVariable):
    """A table or optimizer slot that is sharded over workers.

    Attributes:
        shard: This worker's rows, mirrored over its devices.
        host: The collectives of the workers.
        assigned: Fingerprint of the last whole value that was assigned, which workers compare.
    """

    def __init__(self, shard: tf.Variable, layout: RowLayout, name: str, host: HostCollectives):
        super().__init__([shard], layout, name, [host.group.rank])
        self.shard, self.host, self.assigned = shard, host, "nothing"

    def split(self, value: Any) -> list[tf.Tensor]:
        """See `RowShardedVariable.split`."""
        value = tf.convert_to_tensor(value, self.dtype)
        if tf.executing_eagerly():
            self.assigned = fingerprints.of_tensor(value)
        return super().split(value)

    def read_value(self) -> tf.Tensor:
        """Gathers the whole table. Runs on every worker, outside of steps."""
        if not tf.executing_eagerly() or replica_state.current_replica() is not None:
            raise NotImplementedError(
                f"`{self.name}` is sharded over workers, so a step or `tf.function` cannot read all of it, as tied "
                "weights do. Call the layer with the IDs that you need, or pass `shard_over_workers=False`."
            )
        return tf.convert_to_tensor(self.numpy())

    def numpy(self) -> np.ndarray:
        """Gathers the whole table. Runs on every worker."""
        group, own = self.host.group, compat.read_without_copy(self.shard.values[0])
        whole = np.empty(self.shape, self.dtype.as_numpy_dtype)
        name = "read of a sharded table (call `get_weights`, `save` and `export` on every worker)"
        for rank in range(group.size):
            for _, start, offset, size in self.layout.blocks_of(rank, rows_per_chunk(self.shape, self.dtype)):
                rows = own[offset : offset + size] if rank == group.rank else whole[start : start + size]
                whole[start : start + size] = group.broadcast(rows, root=rank, name=name)
        return whole

    def check_exportable(self) -> None:
        """See `compat.CustomShardedVariable.check_exportable`."""
        raise NotImplementedError(
            f"`{self.name}` is sharded over workers and cannot be part of a SavedModel. Call `model.export` on every "
            "worker, or restore a checkpoint in a single process and export there."
        )


def over_workers(variable: object) -> WorkerShardedVariable | None:
    """Returns the value of a variable if it is sharded over workers, else None."""
    value = compat.stored(variable) if isinstance(variable, keras.Variable) else variable
    return value if isinstance(value, WorkerShardedVariable) else None


def local_part(value: Any) -> Any:
    """Returns this worker's shard of a sharded variable, and any other value unchanged."""
    table = over_workers(value)
    return value if table is None else table.shard


def is_requested(initial: object, beside: object) -> TypeGuard[InitialValue]:
    """Returns whether a new variable is a table to be sharded, or a slot of the shape of such a table."""
    if not isinstance(initial, InitialValue):
        return False
    if isinstance(beside, WorkerShardedVariable):
        return beside.shape == initial.shape
    return initial.table is not None and initial.table.over_workers


def create(
    initial: InitialValue, host: HostCollectives, create_shard: Callable[[tf.Tensor], tf.Variable]
) -> WorkerShardedVariable:
    """Creates a sharded variable. Runs on every worker."""
    layout = RowLayout.interleaved(initial.shape[0], host.num_workers)
    with tf.init_scope():
        with tf.device("/device:CPU:0"):
            value = initial.shard(layout, host.group.rank)
            if value is None:
                whole = host.broadcast(tf.convert_to_tensor(initial(), initial.dtype), "variable/table")
                value = rows_of_shard(whole, layout, host.group.rank)
        return WorkerShardedVariable(create_shard(value), layout, initial.path, host)


@contextlib.contextmanager
def gathered(model: keras.Model) -> Iterator[None]:
    """Temporarily gives a model whole copies of its sharded tables. Runs on every worker."""
    with contextlib.ExitStack() as stack:
        for variable in model.variables:
            if (table := over_workers(variable)) is not None:
                extended = compat.strategy_of(model).extended
                whole = extended.make_own_variable(table.numpy(), variable.name, "/device:CPU:0")
                stack.enter_context(compat.stored_in(variable, whole))
        yield
