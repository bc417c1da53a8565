"""Sends IDs and gradients to the workers that own their rows, and rows back: one all-to-all each for all tables."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import numpy as np

from tfdist_ext.collectives import ProcessGroup, bundles
from tfdist_ext.sharding.storage.by_rows import RowsOverWorkers
from tfdist_ext.sharding.table_stack import KeyStack, TableStack, stack_of


class InvalidIdError(ValueError):
    """An ID on some worker is outside its table. Every worker raises it."""


def stack_of_tables(tables: Sequence[RowsOverWorkers]) -> TableStack:
    """Returns the stack of tables that are all dynamic or all fixed."""
    return stack_of(*(table.routing_layout for table in tables), by_keys=tables[0].has_keys)


def request_rows(
    group: ProcessGroup,
    stacks: Sequence[TableStack],
    messages: Sequence[Sequence[str]] | None,
    *arrays: np.ndarray,
) -> list[np.ndarray]:
    """Sends each distinct ID to its owner.

    Args:
        group: The workers.
        stacks: The tables.
        messages: The error message for each table of each stack, or None if any ID will do.
        *arrays: For each stack, the int64 IDs of its tables in one vector, followed by their number for each table.

    Returns:
        The number of rows that each worker requests from this one, as `[stacks, workers]`. Then for each stack,
        `TableStack.unstack` of these rows, and the position of each ID in the result of `return_rows`.

    Raises:
        InvalidIdError: An ID is out of range.
    """
    problem, positions, parts = "", [], []
    for index, (stack, ids, counts) in enumerate(zip(stacks, arrays[::2], arrays[1::2], strict=True)):
        inverse: np.ndarray | slice
        if isinstance(stack, KeyStack):  # Any key is valid, and those of a lookup are distinct.
            distinct, inverse = np.stack([np.arange(len(counts)).repeat(counts), ids], 1), slice(None)
        else:
            limits = stack.sizes.repeat(counts)
            if ((ids < 0) | (ids >= limits)).any():
                (invalid,) = np.nonzero((ids < -limits) | (ids >= limits))
                if invalid.size and messages and not problem:
                    table = np.searchsorted(counts.cumsum(), invalid[0], side="right")
                    problem = f"{messages[index][table]} {ids[invalid[0]]} on {group.task_names[group.rank]}."
                ids = ids % limits
            distinct, inverse = np.unique(ids + stack.starts.repeat(counts), return_inverse=True)
        order, rows, sizes = _by_owner(stack, distinct)
        places = np.empty_like(order)
        places[order] = np.arange(len(order))
        positions.append(places[inverse])
        parts.append(_split(rows, sizes))
    parts.append([np.frombuffer(problem.encode(), np.uint8)] * group.size)
    received = bundles.all_to_all(group, list(zip(*parts, strict=True)), "embeddings/ids")
    for *_, reported in received:
        if reported.size:
            raise InvalidIdError(reported.tobytes().decode())
    results = [np.array([[len(rows) for rows in one[:-1]] for one in received], np.int64).T.copy()]
    for stack, rows, own in zip(stacks, bundles.concatenated(received)[:-1], positions, strict=True):
        results += [*stack.unstack(group.rank, rows), own]
    return results


def return_rows(group: ProcessGroup, counts: np.ndarray, *served: np.ndarray) -> list[np.ndarray]:
    """Answers `request_rows`, and returns the distinct rows of each stack that this worker requested."""
    outgoing = list(zip(*map(_split, served, counts), strict=True))
    return bundles.concatenated(bundles.all_to_all(group, outgoing, "embeddings/rows"))


def send_gradients(
    group: ProcessGroup, stacks: Sequence[TableStack], *arrays: np.ndarray
) -> list[np.ndarray]:
    """Sends gradient rows to their owners.

    Args:
        group: The workers.
        stacks: The tables.
        *arrays: For each stack, gradient rows followed by their rows in the stack.

    Returns:
        For each stack, the gradient rows from all workers, followed by `TableStack.unstack` of their rows.
    """
    parts = []
    for stack, values, ids in zip(stacks, arrays[::2], arrays[1::2], strict=True):
        order, rows, sizes = _by_owner(stack, ids)
        parts += [_split(values.take(order, 0), sizes), _split(rows, sizes)]
    outgoing, results = list(zip(*parts, strict=True)), []
    received = bundles.concatenated(bundles.all_to_all(group, outgoing, "embeddings/gradients"))
    for stack, values, rows in zip(stacks, received[::2], received[1::2], strict=True):
        results += [values, *stack.unstack(group.rank, rows)]
    return results


def _by_owner(stack: TableStack, ids: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns the order that sorts IDs by owner, their rows on the owners in that order, and each owner's count."""
    num_owners = len(stack.layout.shard_sizes)
    owners, rows = stack.locate(ids)
    # NumPy sorts integers of up to 16 bits in linear time.
    order = np.argsort(owners.astype(np.min_scalar_type(num_owners)), kind="stable")
    return order, rows.take(order, 0), np.bincount(owners, minlength=num_owners)


def _split(array: np.ndarray, sizes: np.ndarray) -> list[np.ndarray]:
    bounds = itertools.accumulate(sizes.tolist(), initial=0)
    return [array[start:stop] for start, stop in itertools.pairwise(bounds)]
