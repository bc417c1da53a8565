"""Treats tables of one width as a single table, so that the cost of an exchange does not grow with their number."""

from __future__ import annotations

import functools
from collections.abc import Hashable, Iterable, Sequence

import numpy as np

from tfdist_ext.sharding.dynamic.keys import partition_of
from tfdist_ext.sharding.layout import RowLayout


class TableStack:
    """Tables placed one after another. A shard of the stack is the concatenation of the tables' shards.

    Args:
        layouts: The layout of each table, over the same shards.

    Attributes:
        layout: The layout of the stack.
        sizes: The number of rows of each table.
        starts: The first row of each table in the stack.

    Example:
        >>> stack = TableStack([RowLayout.contiguous([2, 2]), RowLayout.contiguous([1, 3])])
        >>> stack.starts, stack.layout.shard_sizes
        (array([0, 4]), [3, 5])
        >>> stack.unstack(1, np.array([4, 0, 2, 4]))
        (array([0, 0, 2]), array([1, 2]), array([2, 0, 1, 2]))
    """

    def __init__(self, layouts: Sequence[RowLayout]):
        runs = ((block.shard, block.size) for layout in layouts for block in layout.blocks)
        self.layout = layouts[0] if len(layouts) == 1 else RowLayout(len(layouts[0].shard_sizes), runs)
        self.sizes = np.array([layout.num_rows for layout in layouts], np.int64)
        self.starts = self.sizes.cumsum() - self.sizes
        shard_sizes = np.array([layout.shard_sizes for layout in layouts], np.int64).T
        self._shard_starts = shard_sizes.cumsum(1) - shard_sizes

    def locate(self, ids: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Returns the shard of each row of the stack, and its row in that shard."""
        return self.layout.locate(ids)

    def unstack(self, shard: int, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Maps rows of a shard of the stack to rows of the tables' shards.

        Returns:
            The distinct rows, table by table; their number for each table; and the position of each of `rows` in them.
        """
        distinct, positions = np.unique(rows, return_inverse=True)
        starts = self._shard_starts[shard]
        counts = np.diff(np.searchsorted(distinct, starts), append=len(distinct))
        return distinct - starts.repeat(counts), counts, positions


class KeyStack(TableStack):
    """A stack of dynamic tables, given the layouts of their partitions. A pair of a table and a key is a row."""

    def locate(self, ids: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Returns the shard of each pair, and the pairs."""
        tables, keys = ids.T
        return self.layout.locate(partition_of(keys, self.sizes[tables]) + self.starts[tables])[0], ids

    def unstack(self, shard: int, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Like `TableStack.unstack`, with keys in place of the tables' rows."""
        order = np.argsort(rows[:, 1])
        if len(self.sizes) > 1:
            order = order[
                np.argsort(rows[order, 0].astype(np.min_scalar_type(len(self.sizes))), kind="stable")
            ]
        tables, keys = rows.take(order, 0).T
        is_first = np.ones(len(rows), bool)
        is_first[1:] = (keys[1:] != keys[:-1]) | (tables[1:] != tables[:-1])
        positions = np.empty_like(order)
        positions[order] = is_first.cumsum() - 1
        return keys[is_first], np.bincount(tables[is_first], minlength=len(self.sizes)), positions


@functools.lru_cache(maxsize=64)
def stack_of(*layouts: RowLayout, by_keys: bool = False) -> TableStack:
    """Returns the stack of some tables. Eager steps would otherwise create it again and again."""
    return (KeyStack if by_keys else TableStack)(layouts)


def grouped(keys: Iterable[Hashable]) -> list[list[int]]:
    """Returns the positions of equal keys, in the order of their first appearance."""
    groups: dict[Hashable, list[int]] = {}
    for position, key in enumerate(keys):
        groups.setdefault(key, []).append(position)
    return list(groups.values())
