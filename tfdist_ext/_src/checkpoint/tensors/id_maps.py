"""Restores a dynamic table into another capacity or a collection. IDs move with their rows and slots."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import errors
from tfdist_ext._src.checkpoint.format.bundle_index import StoredSlice
from tfdist_ext._src.checkpoint.tensors.shards import Shard
from tfdist_ext._src.cluster.checks import preflight
from tfdist_ext._src.sharding.dynamic import directory
from tfdist_ext._src.sharding.dynamic.keys import EMPTY
from tfdist_ext._src.sharding.dynamic.maps import ENTRY_WIDTH, KEY, SCORE, Total
from tfdist_ext._src.sharding.dynamic.table import DynamicTable


class MapKeys(NamedTuple):
    """The checkpoint keys of the variables that only make sense together.

    Attributes:
        table: The table.
        entries: The entries of one of its maps.
        totals: The totals of that map.
        rows: The table's rows, or None for the map of candidates.
        slots: The slots that have those rows.
        member: Which of the table's `members` the keys stand for.
    """

    table: DynamicTable
    entries: str
    totals: str
    rows: str | None
    slots: Sequence[str]
    member: int = 0

    @property
    def weights(self) -> list[str]:
        """The keys other than those of slots."""
        return [key for key in (self.rows, self.entries, self.totals) if key is not None]


class _Move(NamedTuple):
    """The saved rows that a shard gets, in ascending order, and their new rows in the shard."""

    sources: np.ndarray
    targets: np.ndarray


def restore_resized(
    keys: MapKeys, saved: Mapping[str, Sequence[StoredSlice]], shards: Mapping[str, Sequence[Shard]]
) -> None:
    """Restores one map, one stored slice at a time. Where a partition overflows, its eviction rule applies.

    Args:
        keys: The variables.
        saved: The stored slices for each of them, with the keys of this table; slots may be missing.
        shards: The addressable shards of each.
    """
    old_totals = np.concatenate([stored.read() for stored in saved[keys.totals]])
    moves = [
        _restore_map(keys, saved[keys.entries], old_totals, *pair)
        for pair in zip(shards[keys.entries], shards[keys.totals], strict=True)
    ]
    for key in (key for key in (keys.rows, *keys.slots) if key is not None and key in saved):
        for stored in saved[key]:
            value = stored.read()
            for (sources, targets), shard in zip(moves, shards[key], strict=True):
                some = slice(*np.searchsorted(sources, [stored.start, stored.stop]))
                rows = tf.cast(tf.gather(value, sources[some] - stored.start), shard.variable.dtype)
                for copy in shard.copies:
                    with tf.device(copy.device):
                        tf.raw_ops.ResourceScatterUpdate(
                            resource=copy.handle, indices=targets[some], updates=rows
                        )
                        tf.raw_ops.DisableCopyOnRead(resource=copy.handle)


def _restore_map(
    keys: MapKeys, saved: Sequence[StoredSlice], old_totals: np.ndarray, entries: Shard, totals: Shard
) -> _Move:
    members = keys.table.members
    numbers = np.arange(*members.bounds(members.count)[keys.member : keys.member + 2])
    owners, offsets = totals.layout.locate(numbers)
    (local,) = np.nonzero(owners == totals.index)  # They are consecutive.
    if not len(local):
        return _Move(local, local)
    first, count, size, found = local[0], len(local), members.sizes[keys.member] // len(numbers), []
    first_row = int(entries.layout.locate(members.starts[keys.member] + first * size)[1])
    for stored in saved:
        old = stored.read().numpy()
        (used,) = np.nonzero(old[:, KEY] != EMPTY)
        partitions = keys.table.partition_of(old[used, KEY]) - numbers[first]
        own = used[is_own := (partitions >= 0) & (partitions < count)]
        found.append((own + stored.start, old[own, KEY], old[own, SCORE], partitions[is_own]))
    sources, held, scores, partitions = map(np.concatenate, zip(*found, strict=True))
    ranks = directory.ranks_of(scores, keys.table.rules.eviction if keys.rows else "age").numpy()
    order = np.lexsort((-ranks, partitions))
    if keys.table.rules.is_stacked:  # Two large IDs of a `DynamicEmbedding` can get one key.
        order = order[np.sort(np.unique(held[order], return_index=True)[1])]
    turns, counts = np.full(len(held), size), np.bincount(partitions[order], minlength=count)
    turns[order] = np.arange(len(order)) - (counts.cumsum() - counts).repeat(counts)
    kept = turns < size
    if keys.rows and not kept.all():
        is_smaller = members.sizes[keys.member] < sum(one.stop - one.start for one in saved)
        has_evicted = bool(old_totals[:, Total.EVICTIONS].any())
        _report_eviction(keys, int((~kept).sum()), len(kept), is_requested=is_smaller or has_evicted)
    targets = (partitions * size + turns)[kept]
    new = np.zeros((count * size, ENTRY_WIDTH), np.int64)
    new[targets, KEY], new[targets, SCORE] = held[kept], scores[kept]

    new_totals = np.zeros((count, len(Total)), np.int64)
    shared, summed = [Total.BASE_COUNT, Total.STEP, Total.SEED], [Total.EVICTIONS, Total.REJECTIONS]
    new_totals[:, shared] = old_totals[:, shared].max(0)
    new_totals[: int(first == 0), summed] = old_totals[:, summed].sum(0)
    new_totals[:, Total.ADMISSIONS] = counts + new_totals[:, Total.EVICTIONS]
    new_totals[:, Total.OCCUPIED] = np.minimum(counts, size)
    new_totals[:, Total.EVICTIONS] += counts - new_totals[:, Total.OCCUPIED]
    new_totals[:, Total.DIGEST] = directory.digests_of(held[kept], turns[kept], partitions[kept], count)
    entries.assign_rows(first_row, tf.constant(new))
    totals.assign_rows(int(offsets[first]), tf.constant(new_totals))
    return _Move(sources[kept], first_row + targets)


def _report_eviction(keys: MapKeys, num_evicted: int, num_saved: int, *, is_requested: bool) -> None:
    """Warns if the user has asked for fewer rows or for eviction, or trains with it, and raises otherwise."""
    argument = "an `input_dim`" if keys.table.rules.is_stacked else "a `capacity`"
    message = (
        f"{num_evicted} of the {num_saved} saved IDs in this shard of `{keys.table.members.names[keys.member]}` do not "
        f"fit their new partitions, and lose their rows. To keep all IDs, use {argument} of at least 1.2 times the "
        "saved IDs."
    )
    if not (is_requested or preflight.allows_difference("ids")):
        raise errors.CheckpointMismatchError(f"{message} {preflight.how_to_continue('ids')}")
    logging.warning("%s", message)
