"""Reads the rows at the positions of one pass, and keeps only the window of rows around the latest one."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator

import numpy as np
import pyarrow as pa

from tfdist_ext.data.parquet_reader import arrays, files, listing
from tfdist_ext.data.parquet_reader.plan import FILE_COLUMN, ROW_COLUMN, Column, Plan, UnreadableError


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
        # For each group, the rows of the window column after column.
        self._window: list[pa.Array] = []
        self._order: np.ndarray | None = None
        self._piece = -1
        self._chunks: Iterator[pa.RecordBatch] = iter(())
        self._chunk: pa.RecordBatch | None = None
        self._chunk_start = self._chunk_stop = 0

    def read(self, positions: np.ndarray) -> list[np.ndarray]:
        """Returns the arrays of `Plan.output_dtypes` for at least one position, in ascending order."""
        parts, sizes = [], []
        while len(positions):
            if not self.start <= positions[0] < self._stop:
                self._load(int(positions[0]))
            inside, positions = np.split(positions, [np.searchsorted(positions, self._stop)])
            rows = inside - self.start if self._order is None else self._order[inside - self.start]
            size = self._stop - self.start
            parts.append(
                [one.take((np.arange(0, len(one), size)[:, None] + rows).ravel()) for one in self._window]
            )
            sizes.append(len(rows))
        outputs: list[np.ndarray] = []
        for group, pieces in zip(self.plan.groups, zip(*parts, strict=True), strict=True):
            array = pieces[0]
            if len(pieces) > 1:
                bounds = np.cumsum(sizes) * len(group)
                indices = np.split(np.arange(bounds[-1]), bounds[:-1])
                array = pa.concat_arrays(pieces).take(
                    np.hstack([i.reshape(len(group), -1) for i in indices]).ravel()
                )
            outputs += arrays.buffers(array, group[0])
        return outputs

    def _load(self, position: int) -> None:
        """Replaces the window with the one that has a position."""
        self._window, size = [], self.plan.window_rows
        self.start = self._stop = position - position % size if size else position
        end = min(self.start + size, self.plan.num_rows) if size else self.plan.num_rows
        parts: list[list[list[pa.Array]]] = []
        while not parts or (size and self._stop < end):
            parts.append(self._rows(self._stop, end))
            self._stop += len(parts[-1][0][0])
        for chunks in zip(*parts, strict=True):
            self._window.append(pa.concat_arrays([*itertools.chain(*zip(*chunks, strict=True))]))
        if size:
            self._order = self.plan.permutation(end - self.start, self.seed, self.start // size)

    def _rows(self, start: int, stop: int) -> list[list[pa.Array]]:
        """Returns each group's columns from `start` to `stop` or to the end of a chunk, in the order of the pieces."""
        piece = int(np.searchsorted(self._ends, start, "right"))
        number, block, first, size = self._pieces[piece].tolist()
        file, remaining = self.plan.files[number], int(self._ends[piece]) - start
        row = first + size - remaining
        if piece != self._piece or row < self._chunk_start:
            self._chunks = files.chunks(file, block, [column.name for column in self.plan.columns])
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
            return [[*map(values, group)] for group in self.plan.groups]
        except arrays.ConversionError as error:
            rows = (
                f"rows {before + 1} to {before + count}"
                if error.row is None
                else f"row {before + error.row + 1}"
            )
            raise UnreadableError(f"{file.path}, {rows}", str(error)) from None
