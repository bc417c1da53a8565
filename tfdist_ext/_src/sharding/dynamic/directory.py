"""Assigns rows to keys, and evicts keys, in the partitions of a stack of shards."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist_ext._src.sharding.dynamic.maps import ORDER, PRIME, SCORE, Handles, Maps, Total
from tfdist_ext._src.sharding.stacking import Parts, positions_of, stable_order

# The score of a count of one.
ONCE = 2**32
# A partition that lacks room frees at least one row in so many, which spreads the cost of ranking its rows.
EVICTION_FRACTION = 32
# Each update multiplies the `DIGEST` by this, and then adds its changes.
DIGEST_FACTOR = 48271


class Keys(NamedTuple):
    """The keys of all shards, and which are whose."""

    values: tf.Tensor
    parts: Parts

    def take(self, positions: tf.Tensor) -> Keys:
        """Returns the keys at ascending int64 positions."""
        return Keys(tf.gather(self.values, positions), self.parts.among(positions))


class Found(NamedTuple):
    """For each key: a row, whether that is the key's, the key's count or 0, and the `ORDER` in the row's entry."""

    rows: tf.Tensor
    is_known: tf.Tensor
    counts: tf.Tensor
    order: tf.Tensor


class Admitted(NamedTuple):
    """The positions of the keys that got a row, those rows, and how many keys each shard has rejected."""

    positions: tf.Tensor
    rows: tf.Tensor
    rejections: tf.Tensor


Prepare = Callable[[Keys, tf.Tensor], Sequence[tf.Operation]]


class Directory:
    """One lookup or one update of some maps, within a `tf.function`.

    Attributes:
        maps: The maps.
        totals: Their totals when this object was created.
    """

    _maps_class = Maps

    def __init__(self, handles: Handles):
        self.maps = self._maps_class(handles)
        self.totals = self.maps.totals()

    def seeded(self, keys: Keys) -> tuple[tf.Tensor, tf.Tensor]:
        """Returns the arguments of `InitialRows`: each key within its table, and the seed of that table."""
        return self.maps.within_table(keys.values), tf.gather(
            self.totals[:, Total.SEED], self._partitions(keys)
        )

    def _partitions(self, keys: Keys) -> tf.Tensor:
        return self.maps.partitions_of(keys.values, keys.parts.owners())

    def has_room(self, keys: Keys) -> tf.Tensor:
        """Returns whether the partition of each key has a free row."""
        return tf.gather(self.totals[:, Total.OCCUPIED] < self.maps.sizes, self._partitions(keys))

    def check(self, keys: Keys, rows: tf.Tensor) -> Found:
        """Completes the result of `Maps.find`."""
        stored, scores, order = tf.unstack(self.maps.gather(rows, keys.parts), axis=1)
        is_known = tf.equal(stored, keys.values)
        return Found(rows, is_known, tf.bitwise.right_shift(scores, 32) * tf.cast(is_known, tf.int64), order)

    def find(self, keys: Keys) -> Found:
        """Looks up keys."""
        return self.check(keys, self.maps.find(*keys))

    def record(
        self, keys: Keys, eviction: str | None, select: Callable[[Keys], tf.Tensor] | None, prepare: Prepare
    ) -> tuple[tf.Tensor, tf.Tensor]:
        """Counts a step that contains distinct keys, and admits new ones. The caller holds the mutexes.

        Args:
            keys: The keys.
            eviction: "age", "frequency" or None.
            select: Given the unknown keys, returns which of them to admit; None for all.
            prepare: Given the admitted keys and their rows, returns what must run before lookups find them.

        Returns:
            After all writes: the row of each key or -1, and the number of keys that each shard has rejected.
        """
        self.maps.refresh(self.totals, is_updating=True)
        known, _ = self._count(keys)
        unknown = positions_of(known < 0)
        if select is not None:
            unknown = tf.gather(unknown, positions_of(select(keys.take(unknown))))
        positions, rows, rejections = self._admit(keys.take(unknown), eviction, prepare)
        return tf.tensor_scatter_nd_update(known, tf.gather(unknown, positions)[:, None], rows), rejections

    def count_up_to(self, keys: Keys, limit: int) -> tf.Tensor:
        """Like `record`. Returns which keys have reached `limit`; their counts start anew."""
        self.maps.refresh(self.totals, is_updating=True)
        rows, counts = self._count(keys, limit)
        admitted = self._admit(keys.take(positions_of(rows < 0)), "age", lambda *_: [])
        with tf.control_dependencies([admitted.rows]):
            return counts >= limit

    def remove(self, keys: Keys) -> tf.Tensor:
        """Frees the rows of sorted, distinct keys, and returns them after all writes. The caller holds the mutexes."""
        maps, columns = self.maps, dict(zip(Total, tf.unstack(self.totals, axis=1), strict=True))
        maps.refresh(self.totals, is_updating=True)
        found = self.find(keys)
        known = positions_of(found.is_known)
        (values, parts), rows = keys.take(known), tf.gather(found.rows, known)
        shards, count, numbers = parts.owners(), tf.size(maps.sizes), tf.range(tf.size(rows, tf.int64))
        partitions = maps.partitions_of(values, shards)
        removed = tf.math.unsorted_segment_sum(tf.ones_like(rows), partitions, count)
        columns[Total.OCCUPIED] -= removed
        columns[Total.EVICTIONS] += removed
        starts = tf.math.unsorted_segment_min(numbers, partitions, count)
        turns = numbers + tf.gather(maps.first_rows + columns[Total.OCCUPIED] - starts, partitions)
        maps.write(rows, parts, tf.pad(tf.gather(found.order, known)[:, None], [[0, 0], [ORDER, 0]]))
        written = maps.write(
            turns, parts, tf.concat([maps.gather(turns, parts)[:, :ORDER], (rows - turns)[:, None]], 1)
        )
        changes = digests_of(values, rows - tf.gather(maps.first_rows, partitions), partitions, count)
        columns[Total.DIGEST] = (columns[Total.DIGEST] * DIGEST_FACTOR + changes) % PRIME
        with tf.control_dependencies([tf.group(written)]):
            totals = tf.stack(list(columns.values()), axis=1)
        with tf.control_dependencies([maps.commit(values[:0], rows[:0], shards[:0], totals)]):
            return tf.identity(rows)

    def _steps(self, partitions: tf.Tensor) -> tf.Tensor:
        return tf.gather(self.totals[:, Total.STEP] + 1, partitions)

    def _count(self, keys: Keys, limit: int | None = None) -> tuple[tf.Tensor, tf.Tensor]:
        """Returns the row of each key or -1, and its count with this step. One that reaches `limit` is stored as 0."""
        found = self.find(keys)
        counts = found.counts + 1
        stored = counts if limit is None else counts * tf.cast(counts < limit, tf.int64)
        known, scores = positions_of(found.is_known), stored * ONCE + self._steps(self._partitions(keys))
        entries = tf.gather(tf.stack([keys.values, scores, found.order], 1), known)
        self.maps.write(tf.gather(found.rows, known), keys.parts.among(known), entries)
        return tf.where(found.is_known, found.rows, -1), counts

    def _admit(self, new: Keys, eviction: str | None, prepare: Prepare) -> Admitted:
        """Gives rows to keys. The rows of the result wait for all writes of the update."""
        maps, columns = self.maps, dict(zip(Total, tf.unstack(self.totals, axis=1), strict=True))
        occupied, base, count = columns[Total.OCCUPIED], columns[Total.BASE_COUNT], tf.size(maps.sizes)
        # In sorted order, the result does not depend on the order of the batch or on the number of workers.
        shards, positions = new.parts.owners(), tf.math.top_k(new.values, tf.size(new.values)).indices
        if maps.count > 1:
            positions = tf.gather(positions, stable_order(tf.gather(shards, positions)))
        keys = tf.gather(new.values, positions)
        partitions = maps.partitions_of(keys, shards)
        needed = tf.math.unsorted_segment_sum(tf.ones_like(keys), partitions, count)
        if eviction is not None:
            full = positions_of(occupied + needed > maps.sizes)
            evict = functools.partial(self._evict, full, needed, occupied, base, eviction)
            occupied, base = tf.cond(tf.size(full) > 0, evict, lambda: (occupied, base))
        granted, numbers = tf.minimum(needed, maps.sizes - occupied), tf.range(tf.size(keys, tf.int64))
        starts = tf.math.unsorted_segment_min(numbers, partitions, count)
        turns = numbers - tf.gather(starts, partitions)
        fitting = positions_of(turns < tf.gather(granted, partitions))
        keys, positions, partitions, turns, shards = (
            tf.gather(x, fitting) for x in (keys, positions, partitions, turns, shards)
        )
        parts, first_rows = new.parts.among(fitting), tf.gather(maps.first_rows, partitions)
        turns += first_rows + tf.gather(occupied, partitions)
        rows = turns + maps.gather(turns, parts)[:, ORDER]
        # Reading waits for the eviction, so no lookup finds an evicted key in a row that has been reset.
        with tf.control_dependencies([tf.group(prepare(Keys(keys, parts), rows))]):
            scores = (tf.gather(base, partitions) + 1) * ONCE + self._steps(partitions)
        written = maps.write(rows, parts, tf.stack([keys, scores, maps.gather(rows, parts)[:, ORDER]], 1))
        changes = digests_of(keys, rows - first_rows, partitions, count)
        columns[Total.EVICTIONS] += columns[Total.OCCUPIED] - occupied
        columns[Total.ADMISSIONS] += granted
        columns[Total.REJECTIONS] += needed - granted
        columns[Total.STEP] += 1
        columns[Total.DIGEST] = (columns[Total.DIGEST] * DIGEST_FACTOR + changes) % PRIME
        columns |= {Total.OCCUPIED: occupied + granted, Total.BASE_COUNT: base}
        with tf.control_dependencies([tf.group(written)]):
            totals = tf.stack(list(columns.values()), axis=1)
        rejections = tf.math.unsorted_segment_sum(needed - granted, maps.shard_of, maps.count)
        with tf.control_dependencies([maps.commit(keys, rows, shards, totals)]):
            return Admitted(positions, tf.identity(rows), rejections)

    def _evict(
        self, full: tf.Tensor, needed: tf.Tensor, occupied: tf.Tensor, base: tf.Tensor, eviction: str
    ) -> tuple[tf.Tensor, tf.Tensor]:
        """Frees rows of the partitions `full`. Returns the new `OCCUPIED` and `BASE_COUNT`."""
        maps, shards, full = self.maps, tf.gather(self.maps.shard_of, full), full[:, None]
        size, firsts = tf.gather(maps.sizes, full), tf.gather(maps.first_rows, full)
        # Smaller partitions are padded with their last row.
        numbers = tf.range(tf.reduce_max(size))
        entries = maps.gather(firsts + tf.minimum(numbers, size - 1), Parts.of_owners(shards, maps.count))
        scores = entries[:, :, SCORE]
        is_in_step = tf.equal(tf.bitwise.bitwise_and(scores, ONCE - 1), self._steps(full))
        ranks = tf.where(is_in_step | (numbers >= size), tf.int64.max, ranks_of(scores, eviction))
        wanted = tf.clip_by_value(tf.gather(needed, full), size // EVICTION_FRACTION, size)
        # Free rows rank lowest, and there are fewer of them than wanted, so all of them are among these.
        lowest, places = tf.math.top_k(-ranks, tf.cast(tf.reduce_max(wanted), tf.int32))
        numbers = tf.range(tf.shape(lowest, tf.int64)[1])
        is_freed = (numbers < wanted) & (lowest > -tf.int64.max)
        freed, chosen = tf.cast(is_freed, tf.int64), tf.where(is_freed)
        left = size[:, 0] - tf.reduce_sum(freed, 1)
        rows = tf.gather_nd(firsts + tf.cast(places, tf.int64), chosen)
        turns = tf.gather_nd(firsts + left[:, None] + numbers, chosen)
        parts = Parts.of_owners(tf.gather(shards, chosen[:, 0]), maps.count)
        order = tf.gather_nd(tf.gather(entries, places, batch_dims=1)[:, :, ORDER:], chosen)
        maps.write(rows, parts, tf.pad(order, [[0, 0], [ORDER, 0]]))
        maps.write(
            turns, parts, tf.concat([maps.gather(turns, parts)[:, :ORDER], (rows - turns)[:, None]], 1)
        )
        if eviction == "frequency":
            base = tf.tensor_scatter_nd_max(base, full, tf.reduce_max(-lowest * freed, 1) // ONCE)
        return tf.tensor_scatter_nd_update(occupied, full, left), base


def ranks_of(scores: tf.Tensor, eviction: str | None) -> tf.Tensor:
    """Returns the order in which entries are evicted, lowest first."""
    if eviction == "frequency":
        return tf.convert_to_tensor(scores)
    return tf.bitwise.bitwise_and(scores, ONCE - 1) * 2**31 + tf.bitwise.right_shift(scores, 32)


def digests_of(
    keys: tf.Tensor, places: tf.Tensor, partitions: tf.Tensor, count: int | tf.Tensor
) -> tf.Tensor:
    """Returns a hash of the keys in each of `count` partitions, and of their places in it."""
    hashes = tf.bitwise.bitwise_and(keys, PRIME) * (places + 1) % PRIME
    return tf.math.unsorted_segment_sum(hashes, partitions, count) % PRIME
