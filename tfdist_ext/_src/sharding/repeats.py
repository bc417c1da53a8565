"""Validates and deduplicates IDs, and sums the rows of repeated ones, on the host."""

from __future__ import annotations

import math
import types
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from tfdist_ext._src.collectives.buffer_pool import ALIGNMENT_BYTES
from tfdist_ext._src.sharding import kernels

# Fewer IDs do not repay the time that loading the kernels takes.
MIN_COMPILED_IDS = 4096


class Distinct(NamedTuple):
    """The distinct IDs of some tables.

    Attributes:
        values: Those of the first table, then those of the second, and so on.
        counts: Their number for each table.
        places: For each of the given IDs, its int32 position in `values`.
    """

    values: np.ndarray
    counts: np.ndarray
    places: np.ndarray


def wrapped(
    ids: np.ndarray, limits: np.ndarray, lengths: np.ndarray
) -> tuple[np.ndarray, tuple[int, int] | None]:
    """Brings runs of int64 IDs into the ranges of their tables. Negative ones count from the end.

    Returns:
        The IDs, and the run and the value of the first invalid one if there is any.
    """
    ends, is_filled = lengths.cumsum(), lengths > 0
    largest = np.maximum.reduceat(ids.view(np.uint64), (ends - lengths)[is_filled])
    if (largest < limits[is_filled].view(np.uint64)).all():
        return ids, None
    limits = limits.repeat(lengths)
    invalid = np.flatnonzero((ids < -limits) | (ids >= limits))
    return ids % limits, next(((int(ends.searchsorted(i, "right")), int(ids[i])) for i in invalid), None)


def distinct(ids: np.ndarray, tables: np.ndarray, lengths: np.ndarray) -> Distinct:
    """Deduplicates int64 IDs, given the table and the length of each of their runs.

    Example:
        >>> distinct(np.array([7, 3, 7, 7]), tables=np.array([1, 0, 1]), lengths=np.array([1, 2, 1]))
        Distinct(values=array([3, 7, 7]), counts=array([2, 1]), places=array([2, 0, 1, 2], dtype=int32))
    """
    if lengths.sum() != len(ids) or lengths.min() < 0:
        raise ValueError(f"Runs of lengths {lengths} do not divide {len(ids)} IDs.")
    totals, places = np.bincount(tables, lengths).astype(np.int64), aligned((len(ids),), np.int32)
    if loops := _loops(len(ids)):
        ends, values, counts = lengths.cumsum(), np.empty(len(ids), np.int64), np.zeros_like(totals)
        runs = np.stack([tables, ends - lengths, ends], 1)[tables.argsort(kind="stable")]
        loops.distinct(ids, runs, totals, np.full(4 * totals.max() + 2, -1, np.int32), values, places, counts)
        return Distinct(values[: counts.sum()], counts, places)
    # Sorting values that end with their positions is several times faster than sorting positions.
    ranks, bits = ids, len(ids).bit_length()
    free_bits = 63 - bits - len(totals).bit_length()
    if int(ids.view(np.uint64).max(initial=0)) >> free_bits:
        ranks = np.unique(ids, return_inverse=True)[1]
        if int(ranks.max()) >> free_bits:
            raise ValueError(
                f"{len(ids)} IDs of {len(totals)} tables in one step require `tfdist_ext[kernels]`."
            )
    packed = ((tables << free_bits).repeat(lengths) | ranks) << bits | np.arange(len(ids))
    packed.sort()
    order, packed = packed & (1 << bits) - 1, packed >> bits
    is_first = np.concatenate([np.ones(min(len(ids), 1), bool), packed[1:] != packed[:-1]])
    places[order], firsts = is_first.cumsum(dtype=np.int32) - 1, np.flatnonzero(is_first)
    return Distinct(
        ids.take(order.take(firsts)), np.diff(firsts.searchsorted(totals.cumsum()), prepend=0), places
    )


def arrange(ids: np.ndarray, rows: np.ndarray, blocks: np.ndarray) -> tuple[np.ndarray, ...]:
    """Sorts IDs stably by the cells of their blocks.

    Args:
        ids: The IDs.
        rows: A valid row number for each, which decides its block.
        blocks: Three rows, with the first row of each block, its cell, and the shift of its IDs. A last column has
            the numbers of rows and of cells.

    Returns:
        The int32 position of each ID, the number of IDs in each cell, and the sorted IDs with and without the shift.
    """
    (firsts, cells, shifts), places = blocks, np.empty(len(ids), np.int32)
    if loops := _loops(len(ids)):
        results = places, np.zeros(cells[-1], np.int64), np.empty_like(ids), aligned(ids.shape, ids.dtype)
        loops.arrange(ids, rows, blocks, *results)
        return results
    # NumPy sorts integers of up to 16 bits in linear time.
    own = cells.astype(np.min_scalar_type(cells[-1])).take(found := firsts.searchsorted(rows, "right") - 1)
    places[order := own.argsort(kind="stable")] = np.arange(len(ids), dtype=np.int32)
    return (
        places,
        np.bincount(own, minlength=cells[-1]),
        (ids + shifts.take(found)).take(order),
        ids.take(order),
    )


def renumbered(places: np.ndarray, numbers: np.ndarray) -> np.ndarray:
    """Returns `numbers[places]`, possibly in the memory of `places`."""
    if loops := _loops(len(places)):
        loops.renumber(places, numbers)
        return places
    return numbers.take(places)


def sum_rows(parts: Sequence[np.ndarray], targets: np.ndarray, count: int) -> np.ndarray:
    """Returns `count` sums, to which the rows of some matrices are added in order, each to that of its target.

    Example:
        >>> sum_rows([np.array([[1.0], [2.0]]), np.array([[4.0]])], np.array([2, 0, 2]), 3).ravel()
        array([2., 0., 5.])
    """
    if not _loops(len(targets), parts[0].dtype):
        return _sum_with_numpy(np.concatenate(parts) if parts[1:] else parts[0], targets, count)
    pairs = zip(parts, np.split(targets, np.cumsum(list(map(len, parts)))[:-1]), strict=True)
    return _sum_compiled(
        [(rows, np.arange(len(rows), dtype=np.int32), own, None) for rows, own in pairs], count
    )


def sums_and_squares(rows: np.ndarray, ids: Distinct) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns the sum of each ID's rows, the positions of the repeated IDs, and the sums of their squared rows.

    Example:
        >>> ids = Distinct(np.array([3, 7]), np.array([2]), np.array([1, 0, 1], np.int32))
        >>> [part.ravel().tolist() for part in sums_and_squares(np.array([[1.0], [2.0], [4.0]]), ids)]
        [[2.0, 5.0], [1], [17.0]]
    """
    counts = np.bincount(ids.places)
    repeated = np.flatnonzero(counts > 1)
    with np.errstate(over="ignore", invalid="ignore"):
        if _loops(len(rows), rows.dtype):
            sums, squares = (sum_rows([x], ids.places, len(counts)) for x in (rows, np.square(rows)))
            return sums, repeated, squares.take(repeated, 0)
        order = ids.places.astype(np.min_scalar_type(len(counts))).argsort(kind="stable")
        sums = rows.take(order.take(counts.cumsum() - counts), 0)
        runs, lengths = rows.take(order[(counts > 1).repeat(counts)], 0), counts.take(repeated)
        # `reduceat` makes one call for each run and column. Complex numbers halve the columns.
        pairs = runs if rows.shape[1] % 2 else runs.view(f"c{2 * rows.itemsize}")
        sums[repeated] = np.add.reduceat(pairs, lengths.cumsum() - lengths).view(rows.dtype)
        np.square(runs, out=runs)
        return sums, repeated, np.add.reduceat(pairs, lengths.cumsum() - lengths).view(rows.dtype)


def pool(
    rows: np.ndarray, sources: np.ndarray, targets: np.ndarray, count: int, factors: np.ndarray | None = None
) -> np.ndarray:
    """Like `sum_rows` for `rows[sources]`, each times its factor. It requires the kernels."""
    return _sum_compiled([(rows, sources, targets, factors)], int(count))


def _sum_compiled(
    terms: Sequence[tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray | None]], count: int
) -> np.ndarray:
    loops, first = kernels.load(), terms[0][0]
    assert loops is not None
    sums, is_written = aligned((count, first.shape[1]), first.dtype), np.zeros(count, bool)
    for rows, sources, targets, factors in terms:
        loops.add_rows(
            rows, sources, targets, np.empty(0, rows.dtype) if factors is None else factors, sums, is_written
        )
    sums[np.flatnonzero(~is_written)] = 0
    return sums


def _sum_with_numpy(rows: np.ndarray, targets: np.ndarray, count: int) -> np.ndarray:
    sums, width = aligned((count, rows.shape[1]), rows.dtype), rows.shape[1]
    with np.errstate(over="ignore", invalid="ignore"):  # Loss scaling overflows on purpose.
        positions, firsts = np.arange(len(rows)), np.full(count, len(rows))
        np.minimum.at(firsts, targets, positions)
        if len(rows):
            rows.take(firsts, 0, sums, "clip")
        sums[firsts == len(rows)] = 0
        others = np.flatnonzero(firsts.take(targets) != positions)
        # `add.at` is fast only for vectors. Complex numbers halve the additions, and change none.
        is_paired = rows.dtype.name in kernels.DTYPES and width % 2 == 0
        dtype, width = (np.dtype(f"c{2 * rows.itemsize}"), width // 2) if is_paired else (rows.dtype, width)
        places = targets.take(others)[:, None] * np.int64(width) + np.arange(width)
        np.add.at(
            sums.reshape(-1).view(dtype), places.reshape(-1), rows.take(others, 0).reshape(-1).view(dtype)
        )
    return sums


def take(rows: np.ndarray, positions: np.ndarray, found: np.ndarray | None = None) -> np.ndarray:
    """Returns the rows at valid positions, in `found` if it is given."""
    found = aligned((len(positions), rows.shape[1]), rows.dtype) if found is None else found
    if loops := _loops(len(positions), rows.dtype):
        loops.take(rows, positions.astype(np.int64, copy=False), found)
        return found
    return rows.take(positions, 0, found, "clip")  # The default mode writes to a temporary array.


def _loops(num_ids: int, dtype: np.typing.DTypeLike = "float32") -> types.ModuleType | None:
    return kernels.load() if num_ids >= MIN_COMPILED_IDS and dtype in kernels.DTYPES else None


def aligned(shape: tuple[int, ...], dtype: np.typing.DTypeLike) -> np.ndarray:
    """Returns an uninitialized array that TensorFlow can use without a copy."""
    raw = np.empty(math.prod(shape) * np.dtype(dtype).itemsize + ALIGNMENT_BYTES, np.uint8)
    return np.ndarray(shape, dtype, raw, -raw.ctypes.data % ALIGNMENT_BYTES)
