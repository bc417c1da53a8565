"""Reads the rows at the positions of one pass, and keeps only the window of rows around the latest one."""

from __future__ import annotations

import os
from collections.abc import Iterator

import numpy as np
import pyarrow as pa

from tfdist_ext._src.data.parquet_reader import arrays, buffers, files, listing
from tfdist_ext._src.data.parquet_reader.plan import FILE_COLUMN, ROW_COLUMN, Column, Plan, UnreadableError


class Stream:
    """One reader of a pass. It moves forward cheaply; moving back decodes a block from its start.

    Attributes:
        plan: What it reads.
        seed: The seed of the pass.
        start: The first position of the window.
    """

    def __init__(self, plan: Plan, seed: int) -> None:
        self.plan, self.seed = plan, seed
        self._pieces = plan.pieces
        if plan.window_rows:
            self._pieces = plan.pieces[plan.permutation(len(plan.pieces), seed, -1)]
        self._ends = np.cumsum(self._pieces[:, 3])
        self.start = self._stop = 0
        self._window: list[buffers.Buffers] = []
        self._piece = -1
        self._chunks: Iterator[pa.RecordBatch] = iter(())
        self._chunk: pa.RecordBatch | None = None
        self._chunk_start = self._chunk_stop = 0

    def read(self, positions: np.ndarray) -> list[np.ndarray]:
        """Returns the arrays of `Plan.output_dtypes` for at least one position, in ascending order."""
        ranges = []
        for position, stop in _runs(positions):
            while position < stop:
                if not self.start <= position < self._stop:
                    self._load(position)
                limit = min(stop, self._stop)
                ranges.append([(group, position - self.start, limit - self.start) for group in self._window])
                position = limit
        return [array for group in zip(*ranges, strict=True) for array in buffers.outputs(group)]

    def _load(self, position: int) -> None:
        """Replaces the window with one that has a position: the rest of a chunk, or a shuffled window."""
        self._window, size = [], self.plan.window_rows
        if size:
            self.start = position - position % size
            columns = self._shuffled(self.start, min(self.start + size, self.plan.num_rows))
        else:
            self.start, columns = position, self._rows(position, self.plan.num_rows)
        self._stop = self.start + _length(columns)
        for group in self.plan.groups:
            self._window.append(buffers.Buffers([columns.pop(column.name) for column in group], group[0]))
        # Calls come from several threads, and Arrow's allocator would keep the freed memory of each.
        pa.default_memory_pool().release_unused()

    def _shuffled(self, start: int, stop: int) -> dict[str, pa.Array]:
        order = pa.array(self.plan.permutation(stop - start, self.seed, start // self.plan.window_rows))
        parts = []
        while start < stop:
            parts.append(self._rows(start, stop))
            start += _length(parts[-1])
        columns = {}
        for column in self.plan.columns:
            chunks = [part.pop(column.name) for part in parts]
            if column.dtype == "string" and not column.shape:
                chunks = [chunk.cast(pa.large_binary()) for chunk in chunks]
            columns[column.name] = pa.concat_arrays(chunks).take(order)
        return columns

    def _rows(self, start: int, stop: int) -> dict[str, pa.Array]:
        """Returns the columns from `start` to `stop` or to the end of a chunk, in the order of the pieces."""
        piece = int(np.searchsorted(self._ends, start, "right"))
        number, block, first, size = self._pieces[piece].tolist()
        file, remaining = self.plan.files[number], int(self._ends[piece]) - start
        row = first + size - remaining
        if piece != self._piece or row < self._chunk_start:
            self._chunks = files.chunks(file, block, {column.name for column in self.plan.columns})
            self._piece, self._chunk_start, self._chunk_stop = piece, 0, 0
        while row >= self._chunk_stop:
            self._chunk = next(self._chunks)
            self._chunk_start, self._chunk_stop = self._chunk_stop, self._chunk_stop + self._chunk.num_rows
        assert self._chunk is not None
        count = min(stop - start, remaining, self._chunk_stop - row)
        stored = dict(zip(self._chunk.schema.names, self._chunk.columns, strict=True))
        before = sum(one[2] for one in file.blocks[:block]) + row

        def values(column: Column) -> pa.Array:
            if column.name == ROW_COLUMN:
                return arrays.converted(pa.array(np.arange(before, before + count)), column)
            if column.name in stored and column.name != FILE_COLUMN:
                return arrays.converted(stored[column.name].slice(row - self._chunk_start, count), column)
            constants = {**listing.partitions(file.path), FILE_COLUMN: os.fsencode(file.path)}
            return arrays.converted(pa.array([constants.get(column.name)]), column).take(np.zeros(count, int))

        try:
            return {column.name: values(column) for column in self.plan.columns}
        except arrays.ConversionError as error:
            rows = (
                f"rows {before + 1} to {before + count}"
                if error.row is None
                else f"row {before + error.row + 1}"
            )
            raise UnreadableError(f"{file.path}, {rows}", str(error)) from None


def _runs(positions: np.ndarray) -> list[tuple[int, int]]:
    """Returns the start and the stop of each run of consecutive positions."""
    start, stop = positions.item(0), positions.item(-1) + 1
    if stop - start == len(positions):
        return [(start, stop)]
    parts = np.split(positions, np.flatnonzero(np.diff(positions) > 1) + 1)
    return [(part.item(0), part.item(-1) + 1) for part in parts]


def _length(columns: dict[str, pa.Array]) -> int:
    return len(next(iter(columns.values())))
