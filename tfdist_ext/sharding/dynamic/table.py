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

from tfdist_ext.sharding.dynamic import functions
from tfdist_ext.sharding.dynamic import keys as keys_lib
from tfdist_ext.sharding.dynamic.frozen import FrozenTable
from tfdist_ext.sharding.dynamic.journal import Journal
from tfdist_ext.sharding.dynamic.maps import Total
from tfdist_ext.sharding.variable import ShardedValue, locate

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
        owners, _ = locate(sharded.layout, keys_lib.partition_of(gradient.indices, self.num_partitions))
        values, keys = (tf.dynamic_partition(x, owners, count) for x in (gradient.values, gradient.indices))
        return [
            tf.IndexedSlices(values[index], keys[index], gradient.dense_shape) for index in sharded.indices
        ]

    def counts_of(self, totals: np.ndarray) -> dict[str, int]:
        """Returns the statistics of some partitions."""
        capacity = len(totals) * self.maps[0].entries.shape[0] // self.num_partitions
        return {"capacity": capacity} | {one.name.lower(): int(totals[:, one].sum()) for one in _REPORTED}

    def warn_of_rejections(self) -> None:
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


def table_of(variable: object) -> DynamicTable | None:
    """Returns the dynamic table that a Keras variable belongs to, as its rows or as part of its map; or None."""
    return _by_variable.get(id(variable))


def exists() -> bool:
    """Returns whether this process has a dynamic table."""
    return bool(_by_variable)


def tables_among(variables: Sequence[object]) -> list[DynamicTable]:
    """Returns the dynamic tables that some variables belong to."""
    return list(dict.fromkeys(table for table in map(table_of, variables) if table is not None))
