"""Treats tables of one width as a single table, so that the cost of an exchange does not grow with their number."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Generic, NamedTuple, TypeVar

import numpy as np

from tfdist_ext._src.sharding import repeats
from tfdist_ext._src.sharding.dynamic.keys import partition_in_stack, partition_of
from tfdist_ext._src.sharding.layout import RowLayout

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
        # See `repeats.arrange`. A cell is an element of `Routed.counts`.
        blocks = [
            [one.starts + self._starts[i], one.owners * len(layouts) + i, one.shifts]
            for i, one in enumerate(layouts)
        ]
        self._blocks = np.hstack([*blocks, [[self._sizes.sum()], [self._num_shards * len(layouts)], [0]]])
        self.route, self.merge = _Latest(self._route), _Latest(self._merge)

    def wrapped(self, ids: np.ndarray, counts: np.ndarray) -> tuple[np.ndarray, tuple[int, int] | None]:
        """See `repeats.wrapped`."""
        return repeats.wrapped(ids, self._sizes, counts)

    def prepare(self, ids: np.ndarray, places: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Reorders valid, distinct IDs of a single table so that routing them moves no row, and adjusts `places`."""
        numbers, counts, rows, ordered = repeats.arrange(ids, ids, self._blocks)
        self.route.remember(Routed(rows, counts[:, None], numbers[:0]), ordered, np.array([len(ids)]))
        return ordered, repeats.renumbered(places, numbers)

    def _route(self, ids: np.ndarray, counts: np.ndarray) -> Routed:
        values, counts, places = repeats.distinct(ids, self._tables, counts)
        routed = self._by_shard(values, values + self._starts.repeat(counts))
        return Routed(routed.rows, routed.counts, repeats.renumbered(places, routed.places))

    def _by_shard(self, ids: np.ndarray, in_stack: np.ndarray) -> Routed:
        places, counts, rows, _ = repeats.arrange(ids, in_stack, self._blocks)
        return Routed(rows, counts.reshape(self._num_shards, -1), places)

    def _merge(self, rows: np.ndarray, counts: np.ndarray) -> repeats.Distinct:
        return repeats.distinct(rows, np.tile(self._tables, len(counts) // len(self._tables)), counts)


class KeyStack(TableStack):
    """A stack of dynamic tables, given the layouts of their partitions and their `Storage.stacked_partitions`."""

    def __init__(self, layouts: Sequence[RowLayout], stacked: Sequence[Sequence[int]]):
        super().__init__(layouts)
        self._stacked = [np.array(counts) for counts in stacked if counts]
        self._blocks[2], self.is_one_matrix = 0, False  # Keys are not shifted.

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
