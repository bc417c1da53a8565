"""The compiled loops over the ID map of one shard. They give the same bits as `dynamic/directory.py`."""

from __future__ import annotations

import heapq

import numba
import numpy as np

from tfdist_ext._src.sharding.dynamic.directory import EVICTION_FRACTION, ONCE
from tfdist_ext._src.sharding.dynamic.keys import EMPTY
from tfdist_ext._src.sharding.dynamic.maps import KEY, ORDER, PRIME, SCORE, Total
from tfdist_ext._src.sharding.kernels.compiling import kernel, prefetch

# How many keys ahead of their use a loop prefetches their buckets or entries.
_AHEAD = 24
_NEVER = 2**63 - 1


@numba.extending.register_jitable
def _check(index: int, limit: int) -> None:
    if not 0 <= index < limit:
        raise IndexError(
            "The ID map of an embedding table is damaged, or has received a key of another shard."
        )


@kernel
def probe(keys: np.ndarray, found: np.ndarray, buckets: np.ndarray, values: np.ndarray) -> None:
    """Fills `found` like `index.find`, given the results of `index.buckets_of`.

    TensorFlow's checkpoints store such buckets as they are, which fixes its hash function and its order of probing.
    """
    mask = np.uint64(len(buckets) - 1)
    for i in range(len(keys)):
        ahead = np.uint64(keys[min(i + _AHEAD, len(keys) - 1)]) & mask
        prefetch(buckets, ahead)
        prefetch(buckets, ahead + np.uint64(6))  # The fourth probe.
        prefetch(values, ahead)
        bucket, stride = np.uint64(keys[i]) & mask, np.uint64(1)
        while (buckets[bucket, 0] != keys[i]) & (buckets[bucket, 0] != EMPTY) & (stride <= mask):
            bucket, stride = (bucket + stride) & mask, stride + np.uint64(1)
        found[i] = values[bucket, 0] * (buckets[bucket, 0] == keys[i])


@kernel
def count(
    limit: int, keys: np.ndarray, steps: np.ndarray, rows: np.ndarray, counts: np.ndarray, entries: np.ndarray
) -> None:
    """Turns the results of `probe` into the rows of `Directory._count`, and fills `counts`."""
    for i in range(len(keys)):
        prefetch(entries, rows[min(i + _AHEAD, len(keys) - 1)])
        _check(rows[i], len(entries))
        if entries[rows[i], KEY] == keys[i]:
            counts[i] = (entries[rows[i], SCORE] >> 32) + 1
            entries[rows[i], SCORE] = counts[i] * (counts[i] < limit) * ONCE + steps[i]
        else:
            rows[i], counts[i] = -1, 1


@numba.extending.register_jitable
def _evict(entries: np.ndarray, total: np.ndarray, needed: int, by_frequency: bool) -> None:
    """Frees rows like `Directory._evict`, given the entries and the totals of one partition."""
    left, step = len(entries), total[Total.STEP.value]
    # The negated ranks and rows of the lowest entries so far. Among equal ranks, earlier rows are lower.
    lowest = [(-_NEVER, 0)] * min(max(needed, left // EVICTION_FRACTION), left)
    bound = _NEVER
    for row in range(len(entries)):
        score = entries[row, SCORE]
        rank = score if by_frequency else (score & (ONCE - 1)) * 2**31 + (score >> 32)
        if rank < bound and score & (ONCE - 1) != step:
            heapq.heapreplace(lowest, (-rank, -row))
            bound = -lowest[0][0]
    while lowest:
        rank, row = heapq.heappop(lowest)
        if rank > -_NEVER:
            left -= 1
            entries[-row, KEY], entries[-row, SCORE], entries[left, ORDER] = EMPTY, 0, -row - left
            if by_frequency:
                total[Total.BASE_COUNT.value] = max(total[Total.BASE_COUNT.value], -rank // ONCE)
    total[Total.EVICTIONS.value] += total[Total.OCCUPIED.value] - left
    total[Total.OCCUPIED.value] = left


@kernel
def admit(
    evicts: bool,
    by_frequency: bool,
    first_rows: np.ndarray,
    sizes: np.ndarray,
    totals: np.ndarray,
    keys: np.ndarray,
    partitions: np.ndarray,
    rows: np.ndarray,
    entries: np.ndarray,
) -> None:
    """Admits descending keys like `Directory._admit`.

    Args:
        evicts: Whether a full partition frees rows.
        by_frequency: Whether it does so by frequency, and not by age.
        first_rows: The first row of each partition.
        sizes: Its number of rows.
        totals: Its totals, with the `STEP` and `DIGEST` of a step that admits nothing. They are updated.
        keys: Keys without rows.
        partitions: The partition of each.
        rows: Filled with -1. Receives the row of each admitted key.
        entries: The entries of the shard.
    """
    stop = 0
    while (start := stop) < len(keys):
        while stop < len(keys) and partitions[stop] == partitions[start]:
            stop += 1
        _check(partitions[start], len(totals))
        first, total = first_rows[partitions[start]], totals[partitions[start]]
        own = entries[first : first + sizes[partitions[start]]]
        _check(total[Total.OCCUPIED.value], len(own) + 1)
        if evicts and total[Total.OCCUPIED.value] + stop - start > len(own):
            _evict(own, total, stop - start, by_frequency)
        occupied = total[Total.OCCUPIED.value]
        granted = min(stop - start, len(own) - occupied)
        score = (total[Total.BASE_COUNT.value] + 1) * ONCE + total[Total.STEP.value]
        for i in range(granted):
            key, row = keys[start + i], occupied + i + own[occupied + i, ORDER]
            _check(row, len(own))
            own[row, KEY], own[row, SCORE], rows[start + i] = key, score, first + row
            total[Total.DIGEST.value] = (total[Total.DIGEST.value] + (key & PRIME) * (row + 1)) % PRIME
        total[Total.OCCUPIED.value] += granted
        total[Total.ADMISSIONS.value] += granted
        total[Total.REJECTIONS.value] += stop - start - granted
