"""The compiled loops. Those that address rows check all indices before they write, and raise `IndexError`."""

from __future__ import annotations

from typing import Any

import numba
import numpy as np

from tfdist_ext._src.sharding.kernels.compiling import kernel, prefetch, row_operation, square_root

# How many rows ahead of their use a loop prefetches them.
_AHEAD = 24
_GOLDEN_RATIO = np.uint64(0x9E3779B97F4A7C15)

_assign = row_operation(lambda ir, _, row: [row])
_add = row_operation(lambda ir, total, row, factor: [ir.fadd(total, ir.fmul(row, factor))])


@row_operation
def _add_or_assign(ir: Any, total: Any, row: Any, factor: Any, adds: Any) -> list[Any]:
    zeros = adds.type(None)
    return [ir.fadd(ir.select(ir.fcmp_ordered("!=", adds, zeros), total, zeros), ir.fmul(row, factor))]


@row_operation
def _adagrad(ir: Any, row: Any, squares: Any, gradient: Any, rate: Any, epsilon: Any) -> list[Any]:
    squares = ir.fadd(squares, ir.fmul(gradient, gradient))
    return [
        ir.fsub(row, ir.fdiv(ir.fmul(rate, gradient), square_root(ir, ir.fadd(squares, epsilon)))),
        squares,
    ]


@numba.extending.register_jitable
def _check(indices: np.ndarray, count: int, limit: int) -> None:
    is_invalid = len(indices) != count
    for i in range(len(indices)):
        is_invalid |= (indices[i] < 0) | (indices[i] >= limit)
    if is_invalid:
        raise IndexError("A row index of an embedding table is missing or out of range.")


@kernel
def distinct(
    ids: np.ndarray,
    runs: np.ndarray,
    totals: np.ndarray,
    slots: np.ndarray,
    values: np.ndarray,
    places: np.ndarray,
    counts: np.ndarray,
) -> None:
    """Fills the last three arrays; see `repeats.distinct`. Each table has its own hash table, which stays in the cache.

    Args:
        ids: Any int64 values.
        runs: Rows of a table, a start and a stop, sorted by table.
        totals: The number of each table's IDs.
        slots: Room for four times the largest of `totals`, filled with -1.
        values: The distinct IDs.
        places: The position in `values` of each ID.
        counts: The number of each table's `values`.
    """
    count = first = 0
    for run in range(len(runs)):
        table, bits = runs[run, 0], 1
        if run and table != runs[run - 1, 0]:
            first = count  # The slots with earlier positions count as free.
        while 2 << bits <= 8 * totals[table] and 2 << bits <= len(slots):
            bits += 1
        shift, mask = np.uint64(64 - bits), np.uint64((1 << bits) - 1)
        for i in range(np.uint64(runs[run, 1]), np.uint64(runs[run, 2])):
            value = ids[i]
            slot = np.uint64(value) * _GOLDEN_RATIO >> shift
            # The loop is rarely entered, and the rest has no branch to mispredict.
            while (slots[slot] >= first) & (values[slots[slot]] != value):
                slot = (slot + np.uint64(1)) & mask
            is_new = slots[slot] < first
            slots[slot] = places[i] = slots[slot] + is_new * (count - slots[slot])
            values[count] = value
            count += is_new
        counts[table] = count - first


@kernel
def arrange(
    ids: np.ndarray,
    rows: np.ndarray,
    blocks: np.ndarray,
    places: np.ndarray,
    counts: np.ndarray,
    shifted: np.ndarray,
    ordered: np.ndarray,
) -> None:
    """Fills the last four arrays; see `repeats.arrange`. `counts` starts as zeros."""
    firsts, cells, shifts = blocks[0], blocks[1], blocks[2]
    block = first = end = 0
    for i in range(len(rows)):
        if (rows[i] < first) | (rows[i] >= end):
            block, size = 0, len(firsts) - 1
            while size > 1:  # A binary search without a branch to mispredict.
                half = size >> 1
                block += half & ~((rows[i] - firsts[np.uint64(block + half)]) >> 63)
                size -= half
            first, end = firsts[block], firsts[block + 1]
        places[i] = block
        counts[np.uint64(cells[block])] += 1
    total = 0
    for cell in range(len(counts)):
        counts[cell], total = total, total + counts[cell]
    for i in range(len(rows)):
        own = np.uint32(places[i])
        place = np.uint64(counts[np.uint64(cells[own])])
        counts[np.uint64(cells[own])] += 1
        places[i], shifted[place], ordered[place] = place, ids[i] + shifts[own], ids[i]
    for cell in range(len(counts) - 1, 0, -1):
        counts[cell] -= counts[cell - 1]


@kernel
def renumber(places: np.ndarray, numbers: np.ndarray) -> None:
    """Replaces `places` with `numbers[places]`."""
    _check(places, len(places), len(numbers))
    for i in range(len(places)):
        places[i] = numbers[np.uint32(places[i])]


@kernel
def take(rows: np.ndarray, sources: np.ndarray, found: np.ndarray) -> None:
    """Copies `rows[sources]` to `found`."""
    _check(sources, len(found), len(rows))
    for i in range(len(sources)):
        prefetch(rows, sources[min(i + _AHEAD, len(sources) - 1)])
        _assign((found, rows), (i, sources[i]), ())


@kernel
def add_rows(
    rows: np.ndarray,
    sources: np.ndarray,
    targets: np.ndarray,
    factors: np.ndarray,
    sums: np.ndarray,
    is_written: np.ndarray,
) -> None:
    """Adds to `sums`, of which those that are not written count as zeros. Empty `factors` stand for ones."""
    count = len(factors) or len(sources)
    _check(sources, count, len(rows))
    _check(targets, count, len(sums))
    one = rows.dtype.type(1)
    for i in range(count):
        ahead = np.uint64(min(i + _AHEAD, count - 1))
        prefetch(rows, sources[ahead])
        prefetch(sums, targets[ahead])
        factor, target = factors[i] if len(factors) else one, np.uint32(targets[i])
        _add_or_assign((sums, rows), (target, sources[i]), (factor, rows.dtype.type(is_written[target])))
        is_written[target] = True


@kernel
def sgd(rows: np.ndarray, gradients: np.ndarray, rate: float, table: np.ndarray) -> None:
    """Updates distinct rows like `keras.optimizers.SGD` without momentum."""
    _check(rows, len(gradients), len(table))
    for i in range(len(rows)):
        if i + _AHEAD < len(rows):
            prefetch(table, rows[i + _AHEAD])
        _add((table, gradients), (rows[i], i), (-rate,))


@kernel
def adagrad(
    rows: np.ndarray,
    gradients: np.ndarray,
    rate: float,
    epsilon: float,
    table: np.ndarray,
    squares: np.ndarray,
) -> None:
    """Updates distinct rows like `keras.optimizers.Adagrad`, or like `RowWiseAdagrad` if `squares` is a column."""
    _check(rows, len(gradients), len(table))
    width = table.shape[1]
    for i in range(len(rows)):
        if i + _AHEAD < len(rows):
            prefetch(table, rows[i + _AHEAD])
            prefetch(squares, rows[i + _AHEAD])
        if squares.shape[1] == width:
            _adagrad((table, squares, gradients), (rows[i], rows[i], i), (rate, epsilon))
            continue
        total = 0.0
        for column in range(width):
            total += gradients[i, column] * gradients[i, column]
        squares[rows[i], 0] += total / width
        _add((table, gradients), (rows[i], i), (-rate / np.sqrt(squares[rows[i], 0] + epsilon),))
