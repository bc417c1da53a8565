"""The storage of dynamic tables. Converting a summed gradient from keys to rows counts and admits its IDs."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import slots
from tfdist_ext._src.sharding.dynamic import shards as shards_lib
from tfdist_ext._src.sharding.dynamic.table import DynamicTable
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.stacking import grouped
from tfdist_ext._src.sharding.storage.base import Gradient, Storage, TableShard
from tfdist_ext._src.sharding.storage.by_rows import RowsOnServers, RowsOverWorkers
from tfdist_ext._src.sharding.variable import layout_of

_optimizers: weakref.WeakKeyDictionary[DynamicTable, weakref.WeakSet[keras.Optimizer]] = (
    weakref.WeakKeyDictionary()
)


class ByKeys(RowsOnServers):
    """A dynamic table, or a variable of its map, in one or more shards that this process can address.

    Attributes:
        table: The table.
    """

    has_keys = True

    def __init__(self, variable: keras.Variable, value: Any, table: DynamicTable):
        super().__init__(variable, value)
        self.table = table

    @property
    def name(self) -> str:
        """See `Storage`."""
        return self.table.name

    @property
    def row_spec(self) -> tf.TensorSpec:
        """See `Storage`. The last column is the status of the key."""
        return tf.TensorSpec([None, self.value.shape[1] + 1], self.value.dtype)

    @property
    def stack_key(self) -> Hashable:
        """See `Storage`."""
        return super().stack_key, self.table.rules

    @property
    def index_dtype(self) -> tf.DType:
        """See `Storage`."""
        return tf.int64

    @property
    def routing_layout(self) -> RowLayout:
        """See `Storage`. Its rows are the partitions."""
        return layout_of(self.table.maps[0].totals)

    def keys_of(self, ids: tf.Tensor) -> tf.Tensor:
        """See `Storage`."""
        return self.table.keys_of(ids)

    @property
    def stacked_partitions(self) -> tuple[int, ...]:
        """See `Storage`."""
        return tuple(self.table.members.units.tolist()) if self.table.rules.is_stacked else ()

    def mark(self) -> list[tf.Tensor]:
        """See `Storage`."""
        variables = self.table.variable, self.table.maps[0].totals
        parts = (shards_lib.Shard(self.table, i).part(v) for i in range(len(self.shards)) for v in variables)
        return [tf.raw_ops.VariableShape(input=part.handle) for part in parts]

    @classmethod
    def read(cls, shards: Sequence[TableShard], ids: Sequence[tf.Tensor]) -> tf.Tensor:
        """See `Storage`. The IDs are keys."""
        own = [_shard(shard.table, shard.position) for shard in shards]
        return shards_lib.read(own, ids, [tensor for shard in shards for tensor in shard.state])

    def check_gradient(self, gradient: Gradient) -> None:
        """See `Storage`."""
        if not isinstance(gradient, tf.IndexedSlices) or gradient.indices.dtype != tf.int64:
            raise ValueError(self.table.not_by_keys_message)

    def split(self, gradient: Gradient) -> list[Gradient]:
        """See `Storage`. The parts have keys."""
        self.check_gradient(gradient)
        return self.table.split(gradient)

    @classmethod
    def to_rows(
        cls, optimizer: keras.Optimizer, storages: Sequence[Storage], gradients: Sequence[Sequence[Gradient]]
    ) -> list[list[Gradient]]:
        """See `Storage`."""
        updates: list[_Update] = []
        for storage, parts in zip(storages, gradients, strict=True):
            initial = slots_to_reset(optimizer, storage.variable)
            for position, part in enumerate(parts):
                storage.check_gradient(part)
                updates.append(_Update(_shard(storage, position), part, initial))
            if initial and (table := updates[-1].shard.table).rules.eviction is not None:
                _warn_of_other_slots(optimizer, table)
        results: dict[int, Gradient] = {}
        with compat.no_recording():
            for same in grouped(update.stack_key for update in updates):
                columns = zip(*(updates[index] for index in same), strict=True)
                results.update(zip(same, shards_lib.update(*columns), strict=True))
        following = (results[index] for index in range(len(updates)))
        return [[next(following) for _ in parts] for parts in gradients]


class KeysOverWorkers(ByKeys, RowsOverWorkers):
    """A dynamic table of which each worker holds some partitions."""

    split_rows = RowsOverWorkers.split_rows


class _Update(NamedTuple):
    shard: shards_lib.Shard
    gradient: Gradient
    slots: shards_lib.Slots

    @property
    def stack_key(self) -> Hashable:
        initial = tuple((slot.dtype, value) for slot, value in self.slots)
        return self.shard.rows.device, self.shard.table.rules, self.gradient.dtype, initial


def _shard(storage: Storage, position: int) -> shards_lib.Shard:
    assert isinstance(storage, ByKeys)
    return shards_lib.Shard(storage.table, position)


def _warn_of_other_slots(optimizer: keras.Optimizer, table: DynamicTable) -> None:
    known = _optimizers.setdefault(table, weakref.WeakSet())
    if optimizer in known:
        return
    if known:
        gc.collect()  # Frees an optimizer that `compile` has replaced.
    if known:
        logging.warning(
            "`%s` is now trained by `%s`, and was trained by `%s` before. An optimizer resets only its own "
            "slots when it admits an ID. If both remain in use, new IDs inherit the slots of evicted ones: "
            "train the table with one optimizer.",
            *(table.name, optimizer.name, next(iter(known)).name),
        )
    known.add(optimizer)


def slots_to_reset(optimizer: keras.Optimizer, variable: keras.Variable) -> shards_lib.Slots:
    """Returns the slots of a dynamic table, with the values that they have for a new ID."""
    return [(slot, _initial_value(slot)) for slot in slots.row_slots(optimizer, variable)]


def _initial_value(slot: keras.Variable) -> float | None:
    if slot.name.endswith("_average"):  # That of `use_ema`.
        return None
    if (value := compat.initial_constant(slot)) is None:
        raise NotImplementedError(
            f"The slot `{slot.path}` must be initialized with a scalar constant, to which a `DynamicEmbedding` resets "
            "it when a row gets a new ID."
        )
    return value
