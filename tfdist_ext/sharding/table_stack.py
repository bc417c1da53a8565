"""Treats tables of one width as a single table, so that the cost of an exchange does not grow with their number."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Generic, NamedTuple, TypeVar

import numpy as np

from tfdist_ext.sharding import repeats
from tfdist_ext.sharding.dynamic.keys import partition_in_stack, partition_of
from tfdist_ext.sharding.layout import RowLayout

_T = TypeVar("_T")


class Routed(NamedTuple):
    """Distinct IDs in the order of their shards, and within each in the order of their tables.

    Attributes:
        rows: Their rows in the tables' shards, or their keys.
        counts: Their number for each shard and table.
        places: For each ID of the batch, its position in `rows`. Empty if that is its position in the batch.
    """

    rows: np.ndarray
    counts: np.ndarray
    places: np.ndarray


class _Latest(Generic[_T]):
    """Remembers the latest result of a function of arrays. A gradient usually has the IDs of the latest lookup."""

    def __init__(self, function: Callable[..., _T]):
        self._function = function
        self._latest: tuple[Sequence[np.ndarray], _T] | None = None

    def __call__(self, *arrays: np.ndarray) -> _T:
        latest = self._latest
        if latest is None or not all(map(np.array_equal, latest[0], arrays)):
            return self.remember(self._function(*arrays), *arrays)
        return latest[1]

    def remember(self, result: _T, *arrays: np.ndarray) -> _T:
        self._latest = [np.array(array) for array in arrays], result
        return result


class TableStack:
    """Tables placed one after another. A shard of the stack is the concatenation of the tables' shards.

    Args:
        layouts: The layout of each table, over the same shards.

    Attributes:
        route: Takes the valid, non-negative int64 IDs of all tables and their number for each. Returns `Routed`.
        is_one_matrix: Whether `Routed.rows` are the row numbers of a single variable.
        merge: Takes the joined `rows` and `counts` that a shard has received from all workers. Returns `Distinct`.

    Example:
        >>> stack = TableStack([RowLayout.contiguous([2, 2]), RowLayout.contiguous([1, 3])])
        >>> routed = stack.route(np.array([3, 0, 3, 2]), np.array([3, 1]))
        >>> routed.rows.tolist(), routed.counts.tolist(), routed.places.tolist()
        ([0, 1, 1], [[1, 0], [1, 1]], [1, 0, 1, 2])
    """

    def __init__(self, layouts: Sequence[RowLayout]):
        self._sizes = np.array([layout.num_rows for layout in layouts], np.int64)
        self._starts, self._tables = self._sizes.cumsum() - self._sizes, np.arange(len(layouts))
        self._num_shards, self.is_one_matrix = len(layouts[0].shard_sizes), len(layouts) == 1
        # For each block of each table: its first row in the stack, its place in `Routed.counts`, and its shift.
        self._firsts = np.concatenate(
            [*(one.starts + self._starts[i] for i, one in enumerate(layouts)), [self._sizes.sum()]]
        )
        self._cells = np.concatenate([one.owners * len(layouts) + i for i, one in enumerate(layouts)])
        self._shifts = np.concatenate([one.shifts for one in layouts])
        self.route, self.merge = _Latest(self._route), _Latest(self._merge)

    def wrapped(self, ids: np.ndarray, counts: np.ndarray) -> tuple[np.ndarray, tuple[int, int] | None]:
        """See `repeats.wrapped`."""
        return repeats.wrapped(ids, self._sizes, counts)

    def prepare(self, ids: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Orders valid, distinct IDs of a single table so that routing them moves no row. Also returns their places."""
        routed, ordered = self._by_shard(ids, ids), repeats.aligned(ids.shape, np.int64)
        ordered[routed.places] = ids
        self.route.remember(
            Routed(routed.rows, routed.counts, routed.places[:0]), ordered, np.array([len(ids)])
        )
        return ordered, routed.places

    def _route(self, ids: np.ndarray, counts: np.ndarray) -> Routed:
        values, counts, places = repeats.distinct(ids, self._tables, counts)
        routed = self._by_shard(values, values + self._starts.repeat(counts))
        return Routed(routed.rows, routed.counts, routed.places.take(places))

    def _by_shard(self, ids: np.ndarray, in_stack: np.ndarray) -> Routed:
        shape, rows = (self._num_shards, len(self._tables)), np.empty_like(ids)
        blocks, places, counts = repeats.arrange(in_stack, self._firsts, self._cells, shape[0] * shape[1])
        rows[places] = ids + self._shifts.take(blocks)
        return Routed(rows, counts.reshape(shape), places)

    def _merge(self, rows: np.ndarray, counts: np.ndarray) -> repeats.Distinct:
        return repeats.distinct(rows, np.tile(self._tables, len(counts) // len(self._tables)), counts)


class KeyStack(TableStack):
    """A stack of dynamic tables, given the layouts of their partitions and their `Storage.stacked_partitions`."""

    def __init__(self, layouts: Sequence[RowLayout], stacked: Sequence[Sequence[int]]):
        super().__init__(layouts)
        self._stacked = [np.array(counts) for counts in stacked if counts]
        self._shifts[:], self.is_one_matrix = 0, False

    def wrapped(self, ids: np.ndarray, counts: np.ndarray) -> tuple[np.ndarray, None]:
        """See `TableStack`. Any key is valid."""
        return ids, None

    def _route(self, ids: np.ndarray, counts: np.ndarray) -> Routed:
        if self._stacked:
            partitions = np.concatenate(
                list(map(partition_in_stack, np.split(ids, counts.cumsum()), self._stacked))
            )
        else:
            partitions = partition_of(ids, self._sizes.repeat(counts))
        # The keys of a table are distinct already.
        return self._by_shard(ids, partitions + self._starts.repeat(counts))


@functools.lru_cache(maxsize=64)
def stack_of(layouts: tuple[RowLayout, ...], stacked: tuple[tuple[int, ...], ...] | None) -> TableStack:
    """Returns the stack of some tables, which their lookups and their gradients share. Fixed ones have no `stacked`."""
    return TableStack(layouts) if stacked is None else KeyStack(layouts, stacked)
