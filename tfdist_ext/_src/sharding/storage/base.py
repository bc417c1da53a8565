"""The interface of all storages, and its implementation for variables that are not divided."""

from __future__ import annotations

import contextlib
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple, TypeAlias

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives import local
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.partition import Partition
from tfdist_ext._src.sharding.stacking import joined
from tfdist_ext._src.sharding.variable import layout_of

Gradient: TypeAlias = tf.Tensor | tf.IndexedSlices
Context: TypeAlias = contextlib.AbstractContextManager[None]


class TableShard(NamedTuple):
    """One of the `shards` of a table, as it was at a call of `mark`; without a `state`, in program order."""

    table: Storage
    position: int
    state: Sequence[tf.Tensor] = ()

    @property
    def device(self) -> str:
        """The device that holds the shard."""
        return self.table.shards[self.position].device


class Storage:
    """A variable that is whole: on one device or server, or replicated on all workers. Subclasses divide it.

    It describes the value that the variable had when `storage_of` was called, also within `showing_shard`.

    Attributes:
        variable: The variable.
        value: The `tf.Variable` or sharded variable that holds it.
        partition: How workers divide the value, or None if each that has it has all of it.
        sum_partition: Which part of the summed gradient each worker needs, if its route must select one.
        copy_partition: How workers divide `local_part` into temporary copies for the optimizer, if they do.
        update_partition: How workers divide the update and the slots, or None if each does all of it.
        is_plain: Whether the value is an ordinary variable that can be read and sent as one tensor.
        has_keys: Whether lookups and gradients are indexed by keys, which `to_rows` converts.
        exchanges_rows: Whether workers look up rows on each other, and send gradient rows to their owners.
        must_scatter: Whether a worker has no memory for whole gradients, so that they are scattered on any backend.
        optimizer_advice: A sentence for the error about an optimizer that cannot update parts, or an empty string.
    """

    partition: Partition | None = None
    sum_partition: Partition | None = None
    copy_partition: Partition | None = None
    update_partition: Partition | None = None
    is_plain = True
    has_keys = False
    exchanges_rows = False
    must_scatter = False
    optimizer_advice = ""

    def __init__(self, variable: Any, value: Any):
        self.variable, self.value = variable, value

    # The local part.

    @property
    def name(self) -> str:
        """The name in messages."""
        return self.variable.path

    @property
    def local_part(self) -> Any:
        """This worker's shard, or the variable itself if workers do not divide it."""
        return self.variable

    @property
    def shards(self) -> list[tf.Variable]:
        """The shards that this process can address. A whole variable is its only shard."""
        return compat.parts_of(self.value)

    # Lookups in the addressable shards.

    @property
    def stack_key(self) -> Hashable:
        """What the tables of a stack have in common."""
        return self.has_keys, self.exchanges_rows, self.row_spec, self.index_dtype

    @property
    def stack_order(self) -> int:
        """Orders the tables of a stack. Equal ones stay in the order of their use."""
        return 0

    @property
    def row_spec(self) -> tf.TensorSpec:
        """The type of the result of `read`."""
        return tf.TensorSpec([None, *self.value.shape[1:]], self.value.dtype)

    @property
    def index_dtype(self) -> tf.DType:
        """The dtype in which IDs are sent to shards."""
        return tf.int32 if self.value.shape[0] <= tf.int32.max else tf.int64

    @property
    def routing_layout(self) -> RowLayout:
        """The layout from which the shard of an ID follows."""
        return layout_of(self.value)

    def keys_of(self, ids: tf.Tensor) -> tf.Tensor:
        """Returns the keys of int64 IDs, if it `has_keys`. All tables of a stack have the same function."""
        raise NotImplementedError

    @property
    def stacked_partitions(self) -> tuple[int, ...]:
        """If its keys are `stacked_keys`, the number of partitions of each table that they name; else empty."""
        return ()

    def mark(self) -> list[tf.Tensor]:
        """Returns tensors that wait for the updates that have been traced so far, and for which later ones wait."""
        raise NotImplementedError

    @classmethod
    def read(cls, shards: Sequence[TableShard], ids: Sequence[tf.Tensor]) -> tf.Tensor:
        """Returns the joined rows of shards that belong to one stack and one device, given row numbers of each."""
        variables = [shard.table.shards[shard.position] for shard in shards]
        pairs = zip(variables, ids, strict=True)
        return joined(
            [tf.raw_ops.ResourceGather(resource=v.handle, indices=own, dtype=v.dtype) for v, own in pairs]
        )

    # Gradients.

    @property
    def sums_repeated_ids(self) -> bool:
        """Whether the gradients of a repeated ID are summed even where other tables keep them separate."""
        return self.exchanges_rows or sparse_gradients.is_summed(self.variable)

    def check_gradient(self, gradient: Gradient) -> None:
        """Raises a `ValueError` if a gradient cannot be applied."""

    def contribution(self, gradient: Gradient) -> Gradient:
        """Returns what this worker adds to the sum over replicas, given the gradient that a tape has returned."""
        return gradient

    def split(self, gradient: Gradient) -> list[Gradient]:
        """Returns the gradient of each of `shards`, given that of the variable."""
        return self.split_rows(gradient)

    def split_rows(self, gradient: Gradient) -> list[Gradient]:
        """Like `split`, for a gradient that is dense or has row numbers. Its parts have those of their shards."""
        return [gradient]

    def join_rows(self, parts: Sequence[Gradient]) -> Gradient:
        """Inverts `split_rows` in a process that can address all shards. No row of a part may be repeated."""
        (gradient,) = parts
        return gradient

    def as_summed(self, gradient: Gradient) -> Gradient:
        """Returns what the routes would deliver to this worker, given a gradient that is the same on all."""
        is_summed = isinstance(gradient, tf.IndexedSlices) and self.sums_repeated_ids
        return local.sum_rows_in_order(gradient) if is_summed else gradient

    def part_of_sum(self, gradient: Gradient, replica: int) -> Gradient:
        """Returns a local replica's part of a summed gradient, unless a reduce-scatter has already selected it."""
        if self.sum_partition is None or not self.sum_partition.layout.num_rows:
            return gradient
        partition = self.sum_partition.on(replica)
        size = partition.layout.shard_sizes[partition.rank]
        if not isinstance(gradient, tf.IndexedSlices):
            return gradient if gradient.shape[partition.axis] == size else partition.take(gradient)
        part = partition.take(gradient)
        # GPUs compile the update only for rows that are known to be distinct.
        if size and sparse_gradients.is_distinct(gradient.indices) and tf.config.get_visible_devices("GPU"):
            sparse_gradients.distinct(part.indices)
        return part

    # The update.

    def check_optimizer(self, optimizer: keras.Optimizer) -> None:
        """Raises a `ValueError` if the slots of an innermost optimizer do not fit this storage."""

    @classmethod
    def to_rows(
        cls, optimizer: keras.Optimizer, storages: Sequence[Storage], gradients: Sequence[Sequence[Gradient]]
    ) -> list[list[Gradient]]:
        """Prepares the `shards` of storages of this class for one update.

        Takes the summed gradient of each shard as `split` would return it, and returns it as `split_rows` would.
        """
        return list(map(list, gradients))

    def showing_shard(self, replica: int) -> Context:
        """Returns a context in which the variable has the value and the shape of a local replica's shard."""
        return contextlib.nullcontext()

    @property
    def constraint_communicates(self) -> bool:
        """Whether the constraint within `constraining_part` runs a collective."""
        return False

    def constraining_part(self) -> Context:
        """Returns a context in which the variable's constraint can be applied to the part that it shows."""
        is_empty = not all(self.variable.shape)
        return compat.constrained_by(self.variable, None) if is_empty else contextlib.nullcontext()
