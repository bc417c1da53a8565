"""Sends IDs and gradients to the workers that own their rows, and rows back: one all-to-all each for all tables."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import numpy as np

from tfdist_ext.collectives import ProcessGroup, bundles
from tfdist_ext.sharding.layout import RowLayout


class InvalidIdError(ValueError):
    """An ID on some worker is outside its table. Every worker raises it."""


def request_rows(
    group: ProcessGroup,
    layouts: Sequence[RowLayout],
    ids: Sequence[np.ndarray],
    messages: Sequence[str] | None,
) -> tuple[np.ndarray, list[np.ndarray], list[np.ndarray]]:
    """Sends each distinct ID to its owner.

    Args:
        group: The workers.
        layouts: The layout of each table.
        ids: An int64 vector for each table.
        messages: The error message for each table, or None if the results are discarded and any ID will do.

    Returns:
        The number of rows that each worker requests from this one, as `[tables, workers]`; for each table, these rows
        of the shard; and for each table, the position of each ID in the result of `return_rows`.

    Raises:
        InvalidIdError: An ID is out of range.
    """
    problem, positions, parts = "", [], []
    for index, (layout, wanted) in enumerate(zip(layouts, ids, strict=True)):
        size = layout.num_rows
        if wanted.min(initial=0) < 0 or wanted.max(initial=0) >= size:
            invalid = wanted[(wanted < -size) | (wanted >= size)]
            if invalid.size and messages and not problem:
                problem = f"{messages[index]} {invalid[0]} on {group.task_names[group.rank]}."
            wanted = wanted % size
        owners, rows = layout.locate(wanted)
        keys, inverse = np.unique(owners * size + rows, return_inverse=True)
        positions.append(inverse)
        parts.append(_split(keys % size, np.bincount(keys // size, minlength=group.size)))
    parts.append([np.frombuffer(problem.encode(), np.uint8)] * group.size)
    received = bundles.all_to_all(group, list(zip(*parts, strict=True)), "embeddings/ids")
    for *_, reported in received:
        if reported.size:
            raise InvalidIdError(reported.tobytes().decode())
    counts = np.array([[len(rows) for rows in arrays[:-1]] for arrays in received], np.int64)
    return counts.T.copy(), bundles.concatenated(received)[:-1], positions


def return_rows(group: ProcessGroup, counts: np.ndarray, *served: np.ndarray) -> list[np.ndarray]:
    """Answers `request_rows`, and returns the distinct rows of each table that this worker requested."""
    outgoing = list(zip(*map(_split, served, counts), strict=True))
    return bundles.concatenated(bundles.all_to_all(group, outgoing, "embeddings/rows"))


def send_gradients(
    group: ProcessGroup, layouts: Sequence[RowLayout], *arrays: np.ndarray
) -> list[np.ndarray]:
    """Maps alternating gradient rows and IDs of the tables to all workers' gradient rows and rows of this shard."""
    parts = []
    for layout, values, ids in zip(layouts, arrays[::2], arrays[1::2], strict=True):
        owners, rows = layout.locate(ids)
        order, counts = np.argsort(owners, kind="stable"), np.bincount(owners, minlength=group.size)
        parts += [_split(values.take(order, 0), counts), _split(rows[order], counts)]
    outgoing = list(zip(*parts, strict=True))
    return bundles.concatenated(bundles.all_to_all(group, outgoing, "embeddings/gradients"))


def _split(array: np.ndarray, sizes: np.ndarray) -> list[np.ndarray]:
    bounds = itertools.accumulate(sizes.tolist(), initial=0)
    return [array[start:stop] for start, stop in itertools.pairwise(bounds)]
