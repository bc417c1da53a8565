"""Treats tables of one width as a single table, so that the cost of an exchange does not grow with their number."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Generic, NamedTuple, TypeVar

import numpy as np

from tfdist_ext.sharding.dynamic.keys import partition_of
from tfdist_ext.sharding.layout import RowLayout
from tfdist_ext.sharding.repeats import Repeats

_T = TypeVar("_T")


class Routed(NamedTuple):
    """Distinct IDs in the order of their shards.

    Attributes:
        repeats: Their relation to the IDs of the batch.
        rows: What their shards pass to `unstack`.
        sizes: Their number for each shard.
    """

    repeats: Repeats
    rows: np.ndarray
    sizes: np.ndarray


class Unstacked(NamedTuple):
    """Distinct IDs of one shard in the order of their tables.

    Attributes:
        repeats: Their relation to the IDs that the shard has received.
        rows: Their rows in the tables' shards, or their keys.
        counts: Their number for each table.
    """

    repeats: Repeats
    rows: np.ndarray
    counts: np.ndarray


class _Latest(Generic[_T]):
    """Remembers the latest result of a function of arrays. A gradient usually has the IDs of the latest lookup."""

    def __init__(self, function: Callable[..., _T]):
        self._function = function
        self._latest: tuple[Sequence[np.ndarray], _T] | None = None

    def __call__(self, *arrays: np.ndarray) -> _T:
        latest = self._latest
        if latest is None or not all(map(np.array_equal, latest[0], arrays)):
            self._latest = latest = [np.array(array) for array in arrays], self._function(*arrays)
        return latest[1]


class TableStack:
    """Tables placed one after another. A shard of the stack is the concatenation of the tables' shards.

    Args:
        layouts: The layout of each table, over the same shards.

    Attributes:
        route: Takes the valid, non-negative int64 IDs of all tables and their number for each. Returns `Routed`.
        unstack: Takes a shard and the rows that were routed to it. Returns `Unstacked`.

    Example:
        >>> stack = TableStack([RowLayout.contiguous([2, 2]), RowLayout.contiguous([1, 3])])
        >>> routed = stack.route(np.array([3, 0, 3, 2]), np.array([3, 1]))
        >>> routed.rows, routed.sizes
        (array([0, 1, 3]), array([1, 2]))
        >>> stack.unstack(1, routed.rows[1:])[1:]
        (array([1, 1]), array([1, 1]))
    """

    def __init__(self, layouts: Sequence[RowLayout]):
        runs = ((block.shard, block.size) for layout in layouts for block in layout.blocks)
        self._layout = layouts[0] if len(layouts) == 1 else RowLayout(len(layouts[0].shard_sizes), runs)
        self._sizes = np.array([layout.num_rows for layout in layouts], np.int64)
        self._starts = self._sizes.cumsum() - self._sizes
        shard_sizes = np.array([layout.shard_sizes for layout in layouts], np.int64).T
        self._shard_starts = shard_sizes.cumsum(1) - shard_sizes
        self.route: Callable[..., Routed] = _Latest(self._route)
        self.unstack: Callable[..., Unstacked] = _Latest(self._unstack)

    def wrapped(self, ids: np.ndarray, counts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Returns IDs for `route`, of which negative ones count from the end, and the positions of invalid ones."""
        limits = self._sizes.repeat(counts)
        if (ids.view(np.uint64) < limits.view(np.uint64)).all():
            return ids, np.arange(0)
        return ids % limits, np.flatnonzero((ids < -limits) | (ids >= limits))

    def _route(self, ids: np.ndarray, counts: np.ndarray) -> Routed:
        stacked = ids + self._starts.repeat(counts)
        repeats = Repeats.of(stacked)
        return self._by_shard(repeats, *self._layout.locate(stacked.take(repeats.firsts)))

    def _by_shard(self, repeats: Repeats, owners: np.ndarray, rows: np.ndarray) -> Routed:
        count = len(self._shard_starts)
        # NumPy sorts integers of up to 16 bits in linear time.
        order = owners.astype(np.min_scalar_type(count)).argsort(kind="stable")
        return Routed(repeats.reordered(order), rows.take(order, 0), np.bincount(owners, minlength=count))

    def _unstack(self, shard: int, rows: np.ndarray) -> Unstacked:
        repeats, starts = Repeats.of(rows), self._shard_starts[shard]
        distinct = rows.take(repeats.firsts)
        counts = np.diff(distinct.searchsorted(starts), append=len(distinct))
        return Unstacked(repeats, distinct - starts.repeat(counts), counts)


class KeyStack(TableStack):
    """A stack of dynamic tables, given the layouts of their partitions. A pair of a table and a key is a row."""

    def wrapped(self, ids: np.ndarray, counts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """See `TableStack`. Any key is valid."""
        return ids, np.arange(0)

    def _route(self, ids: np.ndarray, counts: np.ndarray) -> Routed:
        partitions = partition_of(ids, self._sizes.repeat(counts)) + self._starts.repeat(counts)
        pairs = np.stack([np.arange(len(counts)).repeat(counts), ids], 1)
        # The keys of a table are distinct already.
        return self._by_shard(Repeats.none(len(ids)), self._owners.take(partitions), pairs)

    @functools.cached_property
    def _owners(self) -> np.ndarray:
        return self._layout.locate(np.arange(self._layout.num_rows))[0]

    def _unstack(self, shard: int, rows: np.ndarray) -> Unstacked:
        tables, keys = np.ascontiguousarray(rows.T)
        repeats = Repeats.of_keys(tables, keys)
        counts = np.bincount(tables.take(repeats.firsts), minlength=len(self._sizes))
        return Unstacked(repeats, keys.take(repeats.firsts), counts)


@functools.lru_cache(maxsize=64)
def stack_of(*layouts: RowLayout, by_keys: bool = False) -> TableStack:
    """Returns the stack of some tables, which their lookups and their gradients share."""
    return (KeyStack if by_keys else TableStack)(layouts)
