"""Reads and writes the ID maps of a stack of shards as one map.

The state of a map is two int64 variables, whose format is part of checkpoints:

    entries [rows, 3]       KEY     the key that has the row; 0 if the row is free
                            SCORE   count << 32 | the last step with the key
                            ORDER   entry `i` names the row `i + ORDER`. A partition hands out rows in this order.
    totals [partitions, 8]  the columns of `Total`
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist_ext._src.sharding.dynamic import index
from tfdist_ext._src.sharding.dynamic import keys as keys_lib
from tfdist_ext._src.sharding.dynamic.shared import shared
from tfdist_ext._src.sharding.stacking import Parts, joined, positions_of, stable_order

ENTRY_WIDTH = 3
KEY, SCORE, ORDER = range(ENTRY_WIDTH)
PRIME = 2**31 - 1


class Total(enum.IntEnum):
    """The columns of `totals`."""

    OCCUPIED = 0
    ADMISSIONS = 1
    EVICTIONS = 2
    REJECTIONS = 3
    """Keys that got no row because their partition was full."""
    BASE_COUNT = 4
    """The highest count that was evicted by frequency. New keys start above it, so that old counts are overtaken."""
    STEP = 5
    DIGEST = 6
    """A hash of all admissions and removals, from which the version of the hash table follows."""
    SEED = 7


class Handles(NamedTuple):
    """The resources of the maps of some shards.

    Attributes:
        entries: The variable of each shard's entries.
        totals: That of its totals.
        indices: Its hash table.
        mutexes: What excludes concurrent changes of it. Empty if there are none.
        geometry: For each shard and each of its 1 or `MAX_STACKED` tables: the rows of a partition, the table's first
            partition in the shard, their number there, that in the whole table, and the buckets of the hash table.
    """

    entries: Sequence[tf.Tensor]
    totals: Sequence[tf.Tensor]
    indices: Sequence[tf.Tensor]
    mutexes: Sequence[tf.Tensor]
    geometry: tf.Tensor


class Maps:
    """The operations on the maps within a `tf.function`, which keeps those on one resource in order.

    Partitions are numbered through all shards, and rows within each. `Parts` says which keys or rows are whose.

    Attributes:
        count: The number of shards.
        shard_of: The shard of each partition.
        sizes: The number of rows of each partition.
        first_rows: The first row of each partition.
    """

    def __init__(self, handles: Handles):
        self._handles, self.count = handles, len(handles.entries)
        self._num_tables, geometry = (
            handles.geometry.shape[1],
            tf.ensure_shape(handles.geometry, [self.count, None, 5]),
        )
        sizes, firsts, num_own, self._num_partitions, _ = tf.unstack(tf.reshape(geometry, [-1, 5]), axis=1)
        self._partitions, self._num_buckets = Parts(tf.reduce_sum(geometry[:, :, 2], 1)), geometry[:, 0, 4]
        self._shifts, self.shard_of = tf.cumsum(num_own, exclusive=True) - firsts, self._partitions.owners()
        self.sizes = tf.gather(sizes, Parts(num_own).owners())
        rows, starts = (tf.cumsum(one, exclusive=True) for one in (self.sizes, self._partitions.lengths))
        starts = tf.gather(starts, self.shard_of)
        self.first_rows, self._numbers = (
            rows - tf.gather(rows, starts),
            tf.range(tf.size(rows, tf.int64)) - starts,
        )

    def within_table(self, keys: tf.Tensor) -> tf.Tensor:
        """Returns keys in a form that does not depend on the other tables of their variable."""
        return keys if self._num_tables == 1 else keys_lib.within_table(keys)

    def partitions_of(self, keys: tf.Tensor, shards: tf.Tensor) -> tf.Tensor:
        """Returns the partition of each key, given its shard."""
        tables = shards
        if self._num_tables > 1:
            tables = shards * self._num_tables + tf.cast(keys_lib.tables_in_stack(keys), shards.dtype)
        own = keys_lib.partition_of(self.within_table(keys), tf.gather(self._num_partitions, tables))
        return own + tf.gather(self._shifts, tables)

    def totals(self) -> tf.Tensor:
        """Reads the totals of all partitions."""
        return joined([_read(handle, len(Total)) for handle in self._handles.totals])

    def find(self, keys: tf.Tensor, parts: Parts) -> tf.Tensor:
        """Returns a row for each key, which is right if the key is in the map. The caller checks that."""
        return tf.cast(joined(index.find(self._handles.indices, parts.split(keys))), tf.int64)

    def gather(self, rows: tf.Tensor, parts: Parts) -> tf.Tensor:
        """Reads entries."""
        pairs = zip(self._handles.entries, parts.split(rows), strict=True)
        entries = joined([tf.raw_ops.ResourceGather(resource=h, indices=r, dtype=tf.int64) for h, r in pairs])
        entries.set_shape([*[None] * rows.shape.rank, ENTRY_WIDTH])
        return entries

    def write(self, rows: tf.Tensor, parts: Parts, entries: tf.Tensor) -> list[tf.Operation]:
        """Writes entries."""
        return scatter(self._handles.entries, parts.split(rows), parts.split(entries))

    def commit(self, keys: tf.Tensor, rows: tf.Tensor, shards: tf.Tensor, totals: tf.Tensor) -> tf.Operation:
        """Lets `find` see the keys that have been admitted, and then assigns the totals."""
        shards = tf.concat([shards, tf.range(self.count)], 0)
        keys = tf.concat([keys, tf.constant(keys_lib.VERSION, tf.int64, [self.count])], 0)
        rows = tf.concat([tf.cast(rows, tf.int32), self._versions(totals)], 0)
        order = stable_order(shards)
        parts = Parts.of_owners(tf.gather(shards, order), self.count)
        columns = (parts.split(tf.gather(column, order)) for column in (keys, rows))
        inserted, assigned = list(map(index.insert, self._handles.indices, *columns)), []
        for handle, own, op in zip(
            self._handles.totals, self._partitions.split(totals), inserted, strict=True
        ):
            with tf.control_dependencies([op]):
                assigned.append(tf.raw_ops.AssignVariableOp(resource=handle, value=own))
        return tf.group(assigned)

    def refresh(self, totals: tf.Tensor, is_updating: bool) -> None:
        """Makes `find` see the variables, whatever has assigned them.

        Args:
            totals: The current totals.
            is_updating: Whether the caller holds the mutexes, and will admit keys. A lookup waits for a running update
                only if it finds a hash table that differs from its variables.
        """
        handles = self._handles
        is_due = tf.not_equal(index.versions(handles.indices), self._versions(totals))
        is_crowded = (
            index.is_crowded(handles.indices, self._num_buckets) if is_updating else tf.zeros_like(is_due)
        )

        def rebuild() -> tf.Tensor:
            mutexes = [[mutex] for mutex in handles.mutexes if not is_updating] or [[]] * self.count
            resources = zip(handles.entries, handles.totals, handles.indices, mutexes, strict=True)
            settings = zip(tf.unstack(self._num_buckets), tf.unstack(is_crowded), strict=True)
            return tf.stack(
                [_refreshed((), *one, *own) for one, own in zip(resources, settings, strict=True)]
            )

        tf.cond(tf.reduce_any(is_due | is_crowded), rebuild, lambda: is_due)

    def _versions(self, totals: tf.Tensor) -> tf.Tensor:
        return _version(
            tf.math.unsorted_segment_sum(_digests(totals, self._numbers), self.shard_of, self.count)
        )


def scatter(
    handles: Sequence[tf.Tensor], rows: Sequence[tf.Tensor], values: Sequence[tf.Tensor]
) -> list[tf.Operation]:
    """Assigns rows of some variables."""
    return [
        tf.raw_ops.ResourceScatterUpdate(resource=handle, indices=indices, updates=updates)
        for handle, indices, updates in zip(handles, rows, values, strict=True)
    ]


@shared
def _refreshed(
    _: tuple[()],
    entries: tf.Tensor,
    totals: tf.Tensor,
    table: tf.Tensor,
    mutexes: Sequence[tf.Tensor],
    num_buckets: tf.Tensor,
    is_crowded: tf.Tensor,
) -> tf.Tensor:
    """Rebuilds one hash table if it needs that."""

    def version() -> tf.Tensor:
        own = _read(totals, len(Total))
        return _version(tf.reduce_sum(_digests(own, tf.range(tf.shape(own, tf.int64)[0]))))

    def if_due(function: Callable[[], tf.Tensor]) -> tf.Tensor:
        is_due = is_crowded | tf.not_equal(index.versions([table])[0], version())
        return tf.cond(is_due, function, lambda: tf.constant(False))

    def rebuild() -> tf.Tensor:
        keys = _read(entries, ENTRY_WIDTH)[:, KEY]
        rows = positions_of(tf.not_equal(keys, keys_lib.EMPTY))
        return index.rebuild(table, num_buckets, tf.gather(keys, rows), rows, version())

    return if_due((lambda: index.locked(mutexes, lambda: if_due(rebuild))) if mutexes else rebuild)


def _read(handle: tf.Tensor, width: int) -> tf.Tensor:
    value = tf.raw_ops.ReadVariableOp(resource=handle, dtype=tf.int64)
    value.set_shape([None, width])
    return value


def _digests(totals: tf.Tensor, numbers: tf.Tensor) -> tf.Tensor:
    """Weights digests by their position in the shard, since equal IDs have equal ones in all tables of a stack."""
    return totals[:, Total.DIGEST] * (numbers + 1) % PRIME


def _version(digest: tf.Tensor) -> tf.Tensor:
    """Returns a positive number that changes with the keys of a shard, given the sum of its digests."""
    return tf.cast(digest % (PRIME - 1) + 1, tf.int32)
