"""Assigns rows to keys, and evicts keys, in the partitions of one shard.

The state is two int64 variables, whose format is part of checkpoints:

    entries [rows, 3]       KEY     the key that has the row; 0 if the row is free
                            SCORE   count << 32 | the last step with the key
                            ORDER   entry `i` names the row `i + ORDER`. A partition hands out rows in this order.
    totals [partitions, 8]  the columns of `Total`
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist_ext.sharding.dynamic import keys as keys_lib
from tfdist_ext.sharding.dynamic.index import Index

ENTRY_WIDTH = 3
KEY, SCORE, ORDER = range(ENTRY_WIDTH)
# The score of a count of one.
ONCE = 2**32
# A partition that lacks room frees at least one row in so many, which spreads the cost of ranking its rows.
EVICTION_FRACTION = 32
_PRIME = 2**31 - 1

Prepare = Callable[[tf.Tensor, tf.Tensor], Sequence[tf.Operation]]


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
    """A hash of all admissions, from which `Index` derives its version."""
    SEED = 7


class Found(NamedTuple):
    """For each key: a row, whether that is the key's, the key's count or 0, and the `ORDER` in the row's entry."""

    rows: tf.Tensor
    is_known: tf.Tensor
    counts: tf.Tensor
    order: tf.Tensor


class Handles(NamedTuple):
    """The resources of a shard's map.

    Attributes:
        entries: The variable of the entries.
        totals: The variable of the totals.
        index: The hash table.
        mutex: See `Index`.
        geometry: The rows of a partition, the shard's first partition, the partitions of all shards, and the buckets.
    """

    entries: tf.Tensor
    totals: tf.Tensor
    index: tf.Tensor
    mutex: tf.Tensor | None
    geometry: tf.Tensor


class Directory:
    """The operations on a shard's map within a `tf.function`, which keeps those on one resource in order.

    Attributes:
        index: The hash table.
    """

    def __init__(self, handles: Handles):
        self._handles = handles
        self._size, self._first, self._num_partitions, num_buckets = tf.unstack(handles.geometry, 4)
        self.index = Index(
            handles.index, handles.mutex, num_buckets, self._contents, lambda: _version(self.totals())
        )

    def totals(self) -> tf.Tensor:
        """Reads the totals."""
        return _read(self._handles.totals, len(Total))

    def has_room(self, keys: tf.Tensor) -> tf.Tensor:
        """Returns whether the partition of each key has a free row."""
        return tf.gather(self.totals()[:, Total.OCCUPIED] < self._size, self._partitions_of(keys))

    def check(self, keys: tf.Tensor, rows: tf.Tensor) -> Found:
        """Completes the result of `index.find`."""
        stored, scores, order = tf.unstack(self._gather(rows), axis=1)
        is_known = tf.equal(stored, keys)
        return Found(rows, is_known, tf.bitwise.right_shift(scores, 32) * tf.cast(is_known, tf.int64), order)

    def find(self, keys: tf.Tensor) -> Found:
        """Looks up keys of this shard."""
        return self.check(keys, self.index.find(keys))

    def record(
        self,
        keys: tf.Tensor,
        eviction: str | None,
        select: Callable[[tf.Tensor], tf.Tensor] | None,
        prepare: Prepare,
    ) -> tf.Tensor:
        """Counts a step that contains distinct keys, and admits new ones. Returns their rows, or -1 for none.

        Args:
            keys: The keys.
            eviction: "age", "frequency" or None.
            select: Given the unknown keys, returns which of them to admit; None for all.
            prepare: Given the admitted keys and their rows, returns what must run before lookups find them.
        """

        def update() -> tf.Tensor:
            found = self.find(keys)
            self._count(keys, found, found.counts + 1)
            unknown = positions_of(~found.is_known)
            if select is not None:
                unknown = tf.gather(unknown, positions_of(select(tf.gather(keys, unknown))))
            admitted, rows = self._admit(tf.gather(keys, unknown), eviction, prepare)
            known = tf.where(found.is_known, tf.cast(found.rows, tf.int64), -1)
            return tf.tensor_scatter_nd_update(known, tf.gather(unknown, admitted)[:, None], rows)

        return self.index.updating(update)

    def count_up_to(self, keys: tf.Tensor, limit: int) -> tf.Tensor:
        """Counts a step that contains distinct keys. Returns which have reached `limit`; their counts start anew."""

        def update() -> tf.Tensor:
            found = self.find(keys)
            counts = found.counts + 1
            self._count(keys, found, counts * tf.cast(counts < limit, tf.int64))
            _, rows = self._admit(tf.gather(keys, positions_of(~found.is_known)), "age", lambda *_: [])
            with tf.control_dependencies([rows]):
                return counts >= limit

        return self.index.updating(update)

    def _count(self, keys: tf.Tensor, found: Found, counts: tf.Tensor) -> None:
        known, scores = positions_of(found.is_known), counts * ONCE + (self.totals()[0, Total.STEP] + 1)
        self._write(*(tf.gather(column, known) for column in (found.rows, keys, scores, found.order)))

    def _admit(self, keys: tf.Tensor, eviction: str | None, prepare: Prepare) -> tuple[tf.Tensor, tf.Tensor]:
        """Returns the positions of the keys that get a row, and their rows, after all writes of the update."""
        columns = dict(zip(Total, tf.unstack(self.totals(), axis=1), strict=True))
        occupied, base, step = columns[Total.OCCUPIED], columns[Total.BASE_COUNT], columns[Total.STEP][0] + 1
        # In sorted order, the result does not depend on the order of the batch or on the number of workers.
        keys, positions = tf.math.top_k(keys, tf.size(keys))
        partitions = self._partitions_of(keys)
        needed = tf.math.unsorted_segment_sum(tf.ones_like(keys), partitions, tf.size(base))
        if eviction is not None:
            full = tf.where(occupied + needed > self._size)
            evict = functools.partial(self._evict, full, needed, occupied, base, step, eviction)
            occupied, base = tf.cond(tf.size(full) > 0, evict, lambda: (occupied, base))
        granted = tf.minimum(needed, self._size - occupied)
        starts = tf.cumsum(needed, exclusive=True, reverse=True)
        turns = tf.range(tf.size(keys, tf.int64)) + tf.gather(occupied - starts, partitions)
        fitting = positions_of(turns < self._size)
        keys, positions, partitions, turns = (
            tf.gather(x, fitting) for x in (keys, positions, partitions, turns)
        )
        turns += partitions * self._size
        rows = turns + self._gather(turns)[:, ORDER]
        # Reading waits for the eviction, so no lookup finds an evicted key in a row that has been reset.
        with tf.control_dependencies(prepare(keys, rows)):
            scores = (tf.gather(base, partitions) + 1) * ONCE + step
            written = self._write(rows, keys, scores, self._gather(rows)[:, ORDER])
        changes = digests_of(keys, rows % self._size, partitions, tf.size(base))
        columns[Total.EVICTIONS] += columns[Total.OCCUPIED] - occupied
        columns[Total.ADMISSIONS] += granted
        columns[Total.REJECTIONS] += needed - granted
        columns[Total.STEP] += 1
        columns[Total.DIGEST] = (columns[Total.DIGEST] * 48271 + changes) % _PRIME
        columns |= {Total.OCCUPIED: occupied + granted, Total.BASE_COUNT: base}
        totals = tf.stack(list(columns.values()), axis=1)
        with tf.control_dependencies([written]):
            indexed = self.index.insert(keys, rows, _version(totals))
        with tf.control_dependencies([indexed]):
            assigned = tf.raw_ops.AssignVariableOp(resource=self._handles.totals, value=totals)
        with tf.control_dependencies([assigned]):
            return positions, tf.identity(rows)

    def _evict(
        self,
        full: tf.Tensor,
        needed: tf.Tensor,
        occupied: tf.Tensor,
        base: tf.Tensor,
        step: tf.Tensor,
        eviction: str,
    ) -> tuple[tf.Tensor, tf.Tensor]:
        """Frees rows of the partitions `full`, of shape `[n, 1]`. Returns the new `OCCUPIED` and `BASE_COUNT`."""
        size, firsts = self._size, full * self._size
        scores = self._gather(firsts + tf.range(size))[:, :, SCORE]
        is_in_step = tf.equal(tf.bitwise.bitwise_and(scores, ONCE - 1), step)
        ranks = tf.where(is_in_step, tf.int64.max, ranks_of(scores, eviction))
        wanted = tf.clip_by_value(tf.gather(needed, full), size // EVICTION_FRACTION, size)
        # Free rows rank lowest, and there are fewer of them than wanted, so all of them are among these.
        lowest, places = tf.math.top_k(-ranks, tf.cast(tf.reduce_max(wanted), tf.int32))
        numbers = tf.range(tf.shape(lowest, tf.int64)[1])
        is_freed = (numbers < wanted) & (lowest > -tf.int64.max)
        freed, chosen = tf.cast(is_freed, tf.int64), tf.where(is_freed)
        left = size - tf.reduce_sum(freed, 1)
        rows = tf.gather_nd(firsts + tf.cast(places, tf.int64), chosen)
        turns = tf.gather_nd(firsts + left[:, None] + numbers, chosen)
        self._write(rows, tf.zeros_like(rows), tf.zeros_like(rows), self._gather(rows)[:, ORDER])
        self._write(turns, *tf.unstack(self._gather(turns), axis=1)[:ORDER], rows - turns)
        if eviction == "frequency":
            base = tf.tensor_scatter_nd_max(base, full, tf.reduce_max(-lowest * freed, 1) // ONCE)
        return tf.tensor_scatter_nd_update(occupied, full, left), base

    def _partitions_of(self, keys: tf.Tensor) -> tf.Tensor:
        return keys_lib.partition_of(keys, self._num_partitions) - self._first

    def _gather(self, rows: tf.Tensor) -> tf.Tensor:
        entries = tf.raw_ops.ResourceGather(resource=self._handles.entries, indices=rows, dtype=tf.int64)
        entries.set_shape([*[None] * rows.shape.rank, ENTRY_WIDTH])
        return entries

    def _write(self, rows: tf.Tensor, *columns: tf.Tensor) -> tf.Operation:
        entries = tf.stack(columns, axis=1)
        return tf.raw_ops.ResourceScatterUpdate(resource=self._handles.entries, indices=rows, updates=entries)

    def _contents(self) -> tuple[tf.Tensor, tf.Tensor]:
        keys = _read(self._handles.entries, ENTRY_WIDTH)[:, KEY]
        rows = positions_of(tf.not_equal(keys, keys_lib.EMPTY))
        return tf.gather(keys, rows), rows


def ranks_of(scores: tf.Tensor, eviction: str | None) -> tf.Tensor:
    """Returns the order in which entries are evicted, lowest first."""
    if eviction == "frequency":
        return tf.convert_to_tensor(scores)
    return tf.bitwise.bitwise_and(scores, ONCE - 1) * 2**31 + tf.bitwise.right_shift(scores, 32)


def digests_of(
    keys: tf.Tensor, places: tf.Tensor, partitions: tf.Tensor, count: int | tf.Tensor
) -> tf.Tensor:
    """Returns a hash of the keys in each of `count` partitions, and of their places in it."""
    hashes = tf.bitwise.bitwise_and(keys, _PRIME) * (places + 1) % _PRIME
    return tf.math.unsorted_segment_sum(hashes, partitions, count) % _PRIME


def positions_of(mask: tf.Tensor) -> tf.Tensor:
    """Returns the positions at which a vector is true."""
    return tf.reshape(tf.where(mask), [-1])


def _read(handle: tf.Tensor, width: int) -> tf.Tensor:
    value = tf.raw_ops.ReadVariableOp(resource=handle, dtype=tf.int64)
    value.set_shape([None, width])
    return value


def _version(totals: tf.Tensor) -> tf.Tensor:
    """Returns a positive number that changes with the keys of the shard."""
    return tf.cast(tf.reduce_sum(totals[:, Total.DIGEST]) % (_PRIME - 1) + 1, tf.int32)
