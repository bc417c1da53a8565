"""A table with its ID map."""

from __future__ import annotations

import dataclasses
import weakref
from collections.abc import Sequence
from typing import NamedTuple

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext._src.sharding.dynamic import functions
from tfdist_ext._src.sharding.dynamic import keys as keys_lib
from tfdist_ext._src.sharding.dynamic.frozen import FrozenTable
from tfdist_ext._src.sharding.dynamic.journal import Journal
from tfdist_ext._src.sharding.dynamic.maps import Total
from tfdist_ext._src.sharding.members import Members, members_of
from tfdist_ext._src.sharding.variable import ShardedValue, locate

MAP_NAMES = ("ids", "candidates")
_REPORTED = (Total.OCCUPIED, Total.ADMISSIONS, Total.EVICTIONS, Total.REJECTIONS)

_by_variable: weakref.WeakValueDictionary[int, DynamicTable] = weakref.WeakValueDictionary()


class Map(NamedTuple):
    """The variables of a map, which `maps.py` describes."""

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
        journal: The edits that no checkpoint is known to include.
        frozen: What serves its lookups while it is exported from a checkpoint.
    """

    name: str
    variable: keras.Variable
    maps: Sequence[Map]
    rules: functions.Rules
    frozen: FrozenTable | None = None
    journal: Journal = dataclasses.field(default_factory=Journal)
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
    def members(self) -> Members:
        """The tables of an `EmbeddingCollection` that it holds, or else itself as the only one."""
        num_rows = self.maps[0].entries.shape[0]
        return members_of(self.variable) or Members.of("", [self.name], [num_rows], [self.num_partitions])

    def keys_of(self, ids: tf.Tensor) -> tf.Tensor:
        """Returns the keys of int64 IDs. The IDs of a stack are keys already."""
        return ids if self.rules.is_stacked else keys_lib.keys_of(ids)

    def ids_of(self, keys: np.ndarray) -> np.ndarray:
        """Inverts `keys_of`."""
        return keys if self.rules.is_stacked else keys_lib.ids_of(keys)

    def partition_of(self, keys: keys_lib.Keys) -> keys_lib.Keys:
        """Returns the partition of each key."""
        if self.rules.is_stacked:
            return keys_lib.partition_in_stack(keys, self.members.units)
        return keys_lib.partition_of(keys, self.num_partitions)

    def partitions_in(self, position: int) -> np.ndarray:
        """Returns the numbers of the partitions in one of the addressable shards."""
        sharded = ShardedValue.of(self.maps[0].totals)
        return np.flatnonzero(
            sharded.layout.locate(np.arange(self.num_partitions))[0] == sharded.indices[position]
        )

    @property
    def partition_sizes(self) -> np.ndarray:
        """The rows of each partition."""
        return (self.members.sizes // self.members.units).repeat(self.members.units)

    @property
    def not_by_keys_message(self) -> str:
        """The error for a gradient that is dense, or has row numbers."""
        return (
            f"The gradient of `{self.name}` must be the `tf.IndexedSlices` of its lookups, whose indices stand for "
            "IDs. Use the table only by calling the layer, outside of `tf.while_loop` and `tf.map_fn`, and do not make "
            "its gradient dense. To clip or accumulate gradients, use the arguments of the optimizer."
        )

    def split(self, gradient: tf.IndexedSlices) -> list[tf.IndexedSlices]:
        """Returns the part of a gradient by keys that belongs to each shard that this process can address."""
        sharded = ShardedValue.of(self.maps[0].totals)
        if (count := len(sharded.layout.shard_sizes)) == 1:
            return [gradient]
        owners, _ = locate(sharded.layout, self.partition_of(gradient.indices))
        values, keys = (tf.dynamic_partition(x, owners, count) for x in (gradient.values, gradient.indices))
        return [
            tf.IndexedSlices(values[index], keys[index], gradient.dense_shape) for index in sharded.indices
        ]

    def counts_of(
        self, totals: np.ndarray, partitions: np.ndarray | slice = slice(None)
    ) -> list[dict[str, int]]:
        """Returns the statistics of each of `members`, given the totals of some partitions."""
        names, values = (
            ["capacity", *(one.name.lower() for one in _REPORTED)],
            np.zeros((self.num_partitions, 5), np.int64),
        )
        values[partitions] = np.column_stack([self.partition_sizes[partitions], totals[:, list(_REPORTED)]])
        sums = np.add.reduceat(values, self.members.bounds(self.num_partitions)[:-1])
        return [dict(zip(names, own, strict=True)) for own in sums.tolist()]

    def warn_of_rejections(self) -> None:
        """Warns, once, that IDs have found no room."""
        if not self._has_warned:
            self._has_warned = True
            is_full = self.rules.eviction is None
            subject, size = f"Embedding table `{self.name}`", f"`capacity` ({self.maps[0].entries.shape[0]})"
            if self.rules.is_stacked:
                subject = f"A table of `{self.members.layer}`"
                size = "`input_dim` of the tables with rejections in the layer's `statistics()`"
            logging.warning(
                "%s %s, so some IDs get no row and use the fallback row. Increase %s%s.",
                subject,
                "is full" if is_full else "is too small for the IDs of one batch",
                size,
                ', or pass `eviction="age"`' if is_full else "",
            )


def table_of(variable: object) -> DynamicTable | None:
    """Returns the dynamic table that a Keras variable belongs to, as its rows or as part of its map; or None."""
    return _by_variable.get(id(variable))


def exists() -> bool:
    """Returns whether this process has a dynamic table."""
    return bool(_by_variable)


def tables_among(variables: Sequence[object]) -> list[DynamicTable]:
    """Returns the dynamic tables that some variables belong to."""
    return list(dict.fromkeys(table for table in map(table_of, variables) if table is not None))
