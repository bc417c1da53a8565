"""A table with its ID map: what the task that holds a shard does for a lookup and for an update."""

from __future__ import annotations

import contextlib
import dataclasses
import weakref
from collections.abc import Sequence
from typing import NamedTuple

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.sharding import disk_table, sparse_gradients
from tfdist_ext.sharding.dynamic import functions, index
from tfdist_ext.sharding.dynamic import keys as keys_lib
from tfdist_ext.sharding.dynamic.directory import Handles, Total
from tfdist_ext.sharding.variable import ShardedValue, locate

MAP_NAMES = ("ids", "candidates")
_REPORTED = (Total.OCCUPIED, Total.ADMISSIONS, Total.EVICTIONS, Total.REJECTIONS)

_by_variable: weakref.WeakValueDictionary[int, DynamicTable] = weakref.WeakValueDictionary()


class Map(NamedTuple):
    """The variables of a `Directory`."""

    entries: keras.Variable
    totals: keras.Variable


@dataclasses.dataclass(eq=False)
class DynamicTable:
    """A table whose lookups and gradients are indexed by keys. The task that holds a key's partition finds its row.

    Attributes:
        name: The path of the layer.
        variable: The rows.
        maps: The keys that have rows, followed by those that are being counted if `min_count` is above 1.
        rules: How keys get and lose rows.
    """

    name: str
    variable: keras.Variable
    maps: Sequence[Map]
    rules: functions.Rules
    _has_warned: bool = False

    def __post_init__(self) -> None:
        for variable in self.variables:
            _by_variable[id(variable)] = self

    @property
    def variables(self) -> list[keras.Variable]:
        """The rows and the variables of the maps."""
        return [self.variable, *tf.nest.flatten(self.maps)]

    @property
    def num_partitions(self) -> int:
        """The number of partitions."""
        return self.maps[0].totals.shape[0]

    @property
    def shards(self) -> list[Shard]:
        """The shards that this process can address."""
        return [
            Shard(self, position)
            for position in range(len(compat.parts_of(compat.stored(self.maps[0].totals))))
        ]

    @property
    def not_by_keys_message(self) -> str:
        """The error for a gradient that is dense, or has row numbers."""
        return (
            f"The gradient of `{self.name}` must be the `tf.IndexedSlices` of its lookups, whose indices stand for "
            "IDs. Use the table only by calling the layer, outside of `tf.while_loop` and `tf.map_fn`, and do not make "
            "its gradient dense. To clip or accumulate gradients, use the arguments of the optimizer."
        )

    def owners_of(self, keys: tf.Tensor) -> tf.Tensor:
        """Returns the shard of each key."""
        layout = ShardedValue.of(self.maps[0].totals).layout
        return locate(layout, keys_lib.partition_of(keys, self.num_partitions))[0]

    def split(self, gradient: tf.IndexedSlices) -> list[tf.IndexedSlices]:
        """Returns the part of a gradient by keys that belongs to each of `shards`."""
        sharded = ShardedValue.of(self.maps[0].totals)
        if (count := len(sharded.layout.shard_sizes)) == 1:
            return [gradient]
        owners = self.owners_of(gradient.indices)
        values, keys = (tf.dynamic_partition(x, owners, count) for x in (gradient.values, gradient.indices))
        return [
            tf.IndexedSlices(values[index], keys[index], gradient.dense_shape) for index in sharded.indices
        ]

    def read(self, keys: tf.Tensor) -> tf.Tensor:
        """Like `Shard.read`, in a process that can address all shards."""
        shards = self.shards
        parts = [keys]
        if len(shards) > 1:
            owners = self.owners_of(keys)
            order, parts = (
                tf.dynamic_partition(x, owners, len(shards)) for x in (tf.range(tf.size(keys)), keys)
            )
        found = [shard.read(part) for shard, part in zip(shards, parts, strict=True)]
        return tf.dynamic_stitch(order, found) if len(shards) > 1 else found[0]

    def counts_of(self, totals: np.ndarray) -> dict[str, int]:
        """Returns the statistics of some partitions."""
        capacity = len(totals) * self.maps[0].entries.shape[0] // self.num_partitions
        return {"capacity": capacity} | {one.name.lower(): int(totals[:, one].sum()) for one in _REPORTED}

    def warn_of_rejections(self) -> bool:
        """Warns, once, that IDs have found no room."""
        if not self._has_warned:
            self._has_warned = True
            is_full = self.rules.eviction is None
            logging.warning(
                "Embedding table `%s` %s, so some IDs get no row and use the fallback row. Increase `capacity` (%d)%s.",
                self.name,
                "is full" if is_full else "is too small for the IDs of one batch",
                self.maps[0].entries.shape[0],
                ', or pass `eviction="age"`' if is_full else "",
            )
        return True


class Shard:
    """The partitions of a table that one task holds, on the device of the current replica.

    Attributes:
        rows: The plain variable of the rows.
    """

    def __init__(self, table: DynamicTable, position: int):
        self._table, self._position = table, position
        self.rows = self._part(table.variable)

    def read(self, keys: tf.Tensor, after: Sequence[tf.Tensor] | None = None) -> tf.Tensor:
        """Returns the result of `functions.completed` for keys of this shard.

        Args:
            keys: The keys.
            after: A result of `mark`, to read what was there when it was called. The caller orders later updates.
        """
        if not self.rows.shape[0]:
            return tf.zeros([0, self.rows.shape[1] + 1], self.rows.dtype)
        rules = self._table.rules
        with self._on_its_task(), tf.control_dependencies(after) if after else contextlib.nullcontext():
            maps = self._maps()
            rows = functions.rows_of((), maps, keys)
            if (read_from_disk := disk_table.reader_of(self._table.variable)) is not None:
                values = read_from_disk(rows)
            else:
                values = tf.raw_ops.ResourceGather(
                    resource=self.rows.handle, indices=rows, dtype=self.rows.dtype
                )
            result = functions.completed(rules, maps, keys, rows, values)
        for tensor in filter(tf.is_symbolic_tensor, (rows, values, result) if after else ()):
            compat.run_independently(tensor.op)
        return result

    def mark(self) -> list[tf.Tensor]:
        """Returns tensors that wait for the updates that have been traced so far."""
        variables = self.rows, self._part(self._table.maps[0].totals)
        return [tf.raw_ops.VarIsInitializedOp(resource=one.handle) for one in variables]

    def update(
        self, gradient: tf.IndexedSlices, slots: Sequence[tuple[keras.Variable, float | None]]
    ) -> tf.IndexedSlices:
        """Counts a step, and admits the keys that are due. Returns the gradient of the rows.

        Args:
            gradient: The gradient of keys of this shard.
            slots: The optimizer's slots with their initial values; None for that of the row.
        """
        shape, table = self.rows.shape.as_list(), weakref.ref(self._table)
        if not shape[0]:
            return tf.IndexedSlices(gradient.values, gradient.indices, tf.constant(shape, tf.int64))
        reset = [(self.rows, None), *((self._part(slot), value) for slot, value in slots)]
        with self._on_its_task():
            gradient = sparse_gradients.summed(gradient)
            values, rows, has_rejected = functions.updated(
                (self._table.rules, tuple((part.dtype, value) for part, value in reset)),
                self._maps(),
                [part.handle for part, _ in reset],
                gradient.indices,
                gradient.values,
                tf.constant(self._table.not_by_keys_message),
            )
            result = tf.IndexedSlices(values, sparse_gradients.distinct(rows), tf.constant(shape, tf.int64))

        def warn() -> bool:
            return (alive := table()) is not None and alive.warn_of_rejections()

        if not index.is_on_server(self.rows):  # A server cannot run Python, so the chief watches its totals.
            tf.cond(has_rejected, lambda: tf.numpy_function(warn, [], tf.bool), lambda: tf.constant(False))
        return result

    def _on_its_task(self) -> contextlib.AbstractContextManager[object]:
        return tf.device(self.rows.device) if index.is_on_server(self.rows) else contextlib.nullcontext()

    def _maps(self) -> list[Handles]:
        table, first = self._table, 0
        if self.rows.shape[0] < table.maps[0].entries.shape[0]:
            sharded = ShardedValue.of(table.maps[0].totals)
            first = next(sharded.layout.blocks_of(sharded.indices[self._position])).start
        size = table.maps[0].entries.shape[0] // table.num_partitions
        geometry = tf.constant(
            [size, first, table.num_partitions, index.num_buckets(self.rows.shape[0])], tf.int64
        )
        parts = [(self._part(entries), self._part(totals)) for entries, totals in table.maps]
        return [Handles(one.handle, totals.handle, *index.handles_of(one), geometry) for one, totals in parts]

    def _part(self, variable: keras.Variable) -> tf.Variable:
        return compat.current_component(compat.parts_of(compat.stored(variable))[self._position])


def table_of(variable: object) -> DynamicTable | None:
    """Returns the dynamic table that a Keras variable belongs to, as its rows or as part of its map; or None."""
    return _by_variable.get(id(variable))


def exists() -> bool:
    """Returns whether this process has a dynamic table."""
    return bool(_by_variable)


def tables_among(variables: Sequence[object]) -> list[DynamicTable]:
    """Returns the dynamic tables that some variables belong to."""
    return list(dict.fromkeys(table for table in map(table_of, variables) if table is not None))
