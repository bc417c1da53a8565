"""Reads the tables of a checkpoint in the order in which an export stores their rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tfdist_ext._src.checkpoint.format.bundle_index import StoredSlice
from tfdist_ext._src.sharding.dynamic.keys import EMPTY
from tfdist_ext._src.sharding.dynamic.maps import KEY
from tfdist_ext._src.sharding.variable import rows_per_chunk


class Chunk(NamedTuple):
    """Consecutive rows of an exported table from row `start` on, with their keys if it is dynamic."""

    start: int
    rows: tf.Tensor
    keys: np.ndarray | None = None


class SavedTable:
    """A table whose IDs are row numbers.

    Attributes:
        num_rows: The number of rows that `chunks` yields.
    """

    def __init__(self, rows: Sequence[StoredSlice]):
        self._rows, self.num_rows = rows, rows[-1].stop

    def chunks(self) -> Iterator[Chunk]:
        """Yields all rows in order."""
        for stored in self._rows:
            yield Chunk(stored.start, stored.read())


class SavedDynamicTable(SavedTable):
    """The rows of a dynamic table that have an ID, ordered by key."""

    def __init__(
        self, rows: Sequence[StoredSlice], width: int, entries: Sequence[StoredSlice], num_partitions: int
    ):
        super().__init__(rows)
        self._entries, partition_rows = entries, self.num_rows // num_partitions
        self._chunk_rows = (
            max(1, rows_per_chunk((1, width), rows[0].dtype) // partition_rows) * partition_rows
        )
        self.num_rows = sum(int(np.count_nonzero(one.read().numpy()[:, KEY] != EMPTY)) for one in entries)

    def chunks(self) -> Iterator[Chunk]:
        """See `SavedTable`. A partition is a range of keys, so sorting whole partitions sorts the table."""
        start = 0
        columns = (_in_chunks(slices, self._chunk_rows) for slices in (self._rows, self._entries))
        for rows, entries in zip(*columns, strict=True):
            (used,) = np.nonzero(entries[:, KEY] != EMPTY)
            used = used[np.argsort(entries[used, KEY])]
            if len(used) or not self.num_rows:
                yield Chunk(start, tf.constant(rows[used]), entries[used, KEY])
            start += len(used)
            if start == self.num_rows:
                return


class SavedStack(SavedTable):
    """The tables of one variable. The keys of a stack begin with their table, so they remain sorted."""

    def __init__(self, tables: Sequence[SavedTable]):
        self._tables = [table for table in tables if table.num_rows] or tables[:1]
        self.num_rows = sum(table.num_rows for table in tables)

    def chunks(self) -> Iterator[Chunk]:
        """See `SavedTable`."""
        start = 0
        for table in self._tables:
            for chunk in table.chunks():
                yield Chunk(start + chunk.start, chunk.rows, chunk.keys)
            start += table.num_rows


def _in_chunks(slices: Sequence[StoredSlice], size: int) -> Iterator[np.ndarray]:
    """Yields `size` rows at a time, and then the rest."""
    left = None
    for stored in slices:
        value = stored.read().numpy()
        left = value if left is None else np.concatenate([left, value])
        while len(left) >= size:
            yield left[:size]
            left = left[size:]
    if left is not None and len(left):
        yield left
