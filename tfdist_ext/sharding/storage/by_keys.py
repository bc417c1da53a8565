"""The storage of dynamic tables. Converting a summed gradient from keys to rows counts and admits its IDs."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Sequence
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.sharding import slots
from tfdist_ext.sharding.dynamic.table import DynamicTable
from tfdist_ext.sharding.layout import RowLayout
from tfdist_ext.sharding.storage.base import Gradient
from tfdist_ext.sharding.storage.by_rows import RowsOnServers, RowsOverWorkers
from tfdist_ext.sharding.variable import layout_of

_optimizers: weakref.WeakKeyDictionary[DynamicTable, weakref.WeakSet[keras.Optimizer]] = (
    weakref.WeakKeyDictionary()
)


class ByKeys(RowsOnServers):
    """A dynamic table, or a variable of its map, in one or more shards that this process can address."""

    has_keys = True

    def __init__(self, variable: keras.Variable, value: Any, table: DynamicTable):
        super().__init__(variable, value)
        self._table = table

    @property
    def name(self) -> str:
        """See `Storage`."""
        return self._table.name

    @property
    def row_spec(self) -> tf.TensorSpec:
        """See `Storage`. The last column is the status of the key."""
        return tf.TensorSpec([None, self.value.shape[1] + 1], self.value.dtype)

    def locate(self, ids: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        """See `Storage`."""
        return self._table.owners_of(ids), ids

    def read(self, position: int, ids: tf.Tensor) -> tf.Tensor:
        """See `Storage`."""
        return self._table.shards[position].read(ids)

    def check_gradient(self, gradient: Gradient) -> None:
        """See `Storage`."""
        if not isinstance(gradient, tf.IndexedSlices) or gradient.indices.dtype != tf.int64:
            raise ValueError(self._table.not_by_keys_message)

    def split(self, gradient: Gradient) -> list[Gradient]:
        """See `Storage`. The parts have keys."""
        self.check_gradient(gradient)
        return self._table.split(gradient)

    def to_rows(self, optimizer: keras.Optimizer, parts: Sequence[Gradient]) -> list[Gradient]:
        """See `Storage`."""
        for part in parts:
            self.check_gradient(part)
        table = self._table
        initial = [(slot, _initial_value(slot)) for slot in slots.row_slots(optimizer, table.variable)]
        if initial and table.rules.eviction is not None:
            _warn_of_other_slots(optimizer, table)
        with compat.no_recording():
            return [shard.update(part, initial) for shard, part in zip(table.shards, parts, strict=True)]


class KeysOverWorkers(ByKeys, RowsOverWorkers):
    """A dynamic table of which each worker holds some partitions."""

    split_rows = RowsOverWorkers.split_rows

    @property
    def routing_layout(self) -> RowLayout:
        """See `RowsOverWorkers`. Its rows are the partitions."""
        return layout_of(self._table.maps[0].totals)


def _warn_of_other_slots(optimizer: keras.Optimizer, table: DynamicTable) -> None:
    known = _optimizers.setdefault(table, weakref.WeakSet())
    if optimizer in known:
        return
    if known:
        gc.collect()  # Frees an optimizer that `compile` has replaced.
    if known:
        logging.warning(
            "`%s` is trained by `%s`, and was by `%s`. An optimizer resets only its own slots when it admits an ID. If "
            "both remain in use, new IDs inherit the slots of evicted ones: train the table with one optimizer.",
            *(table.name, optimizer.name, next(iter(known)).name),
        )
    known.add(optimizer)


def _initial_value(slot: keras.Variable) -> float | None:
    if slot.name.endswith("_average"):  # That of `use_ema`.
        return None
    if (value := compat.initial_constant(slot)) is None:
        raise NotImplementedError(
            f"The slot `{slot.path}` must be initialized with a scalar constant, to which a `DynamicEmbedding` resets "
            "it when a row gets a new ID."
        )
    return value
