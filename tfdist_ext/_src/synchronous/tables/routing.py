"""Sends IDs and gradients to the workers that own their rows, and rows back: one all-to-all each for all tables."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import numpy as np

from tfdist_ext._src.collectives import bundles
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.sharding import repeats
from tfdist_ext._src.sharding.storage import Storage
from tfdist_ext._src.sharding.table_stack import TableStack, stack_of


class InvalidIdError(ValueError):
    """An ID on some worker is outside its table. Every worker raises it."""


def stack_of_tables(tables: Sequence[Storage]) -> TableStack:
    """Returns the stack of tables that are all dynamic or all fixed."""
    stacked = tuple(table.stacked_partitions for table in tables) if tables[0].has_keys else None
    return stack_of(tuple(table.routing_layout for table in tables), stacked)


def request_rows(
    group: ProcessGroup,
    stacks: Sequence[TableStack],
    messages: Sequence[Sequence[str]] | None,
    *arrays: np.ndarray,
    problem: str = "",
) -> list[np.ndarray]:
    """Sends each distinct ID to its owner.

    Args:
        group: The workers.
        stacks: The tables.
        messages: The error message for each table of each stack, or None if any ID will do.
        *arrays: For each stack, the int64 IDs of its tables in one vector, followed by their number for each table.
        problem: The error about an ID that a layer has found to be invalid, if any.

    Returns:
        Six arrays for each stack: the rows or keys to read, their number for each table, and four that `return_rows`
        takes. Nothing needs to be read for a stack that `is_one_matrix`, since its shard has the requested rows.

    Raises:
        InvalidIdError: An ID is out of range.
    """
    routes = []
    for index, (stack, ids, counts) in enumerate(zip(stacks, arrays[::2], arrays[1::2], strict=True)):
        valid, invalid = stack.wrapped(ids, counts)
        if invalid and messages and not problem:
            problem = f"{messages[index][invalid[0]]} {invalid[1]}"
        routes.append(stack.route(valid, counts))
    parts = [
        part for route in routes for part in (_split(route.rows, route.counts.sum(1)), list(route.counts))
    ]
    parts.append([np.frombuffer(problem.encode(), np.uint8)] * group.size)
    received = bundles.all_to_all(group, list(zip(*parts, strict=True)), "embeddings/ids")
    *by_stack, problems = zip(*received, strict=True)
    for reported, task in zip(problems, group.task_names, strict=True):
        if reported.size:
            raise InvalidIdError(f"{reported.tobytes().decode()} on {task}.")
    results = []
    for stack, route, rows, lengths in zip(stacks, routes, by_stack[::2], by_stack[1::2], strict=True):
        asked, counts = np.concatenate(rows), np.concatenate(lengths)
        own = (
            repeats.Distinct(asked[:0], counts[:1] * 0, asked)
            if stack.is_one_matrix
            else stack.merge(asked, counts)
        )
        results += [*own, np.array(list(map(len, rows))), route.counts.sum(1), route.places]
    # TensorFlow takes over the memory of results, and the stacks keep these for the gradient.
    return [result.astype(np.int64) for result in results]


def return_rows(group: ProcessGroup, *arrays: np.ndarray) -> list[np.ndarray]:
    """Answers `request_rows`, and returns the row of each ID that this worker passed to it.

    Args:
        group: The workers.
        *arrays: For each stack, the values that were read, and the last four results of `request_rows`.
    """
    parts, results, targets = [], [], []
    for values, places, asked, expected in zip(*(arrays[index::5] for index in range(4)), strict=True):
        results.append(repeats.aligned((expected.sum(), values.shape[1]), values.dtype))
        targets.append(_split(results[-1], expected))
        own = {group.rank: targets[-1][group.rank]}
        parts.append(
            [repeats.take(values, some, own.get(rank)) for rank, some in enumerate(_split(places, asked))]
        )
    for rank, received in enumerate(
        bundles.all_to_all(group, list(zip(*parts, strict=True)), "embeddings/rows")
    ):
        for target, rows in zip(targets, received, strict=True) if rank != group.rank else ():
            target[rank][...] = rows
    return [
        repeats.take(rows, places) if len(places) else rows
        for rows, places in zip(results, arrays[4::5], strict=True)
    ]


def send_gradients(
    group: ProcessGroup, stacks: Sequence[TableStack], *arrays: np.ndarray
) -> list[np.ndarray]:
    """Sums gradient rows on their owners.

    Args:
        group: The workers.
        stacks: The tables.
        *arrays: For each stack, the gradient rows of its tables, their IDs, and their number for each table.

    Returns:
        For each stack, the sums over all workers, followed by the `values` and `counts` of `TableStack.merge`.

    Raises:
        InvalidIdError: A gradient of this worker has an ID that is out of range.
    """
    parts = []
    for stack, values, ids, counts in zip(stacks, arrays[::3], arrays[1::3], arrays[2::3], strict=True):
        valid, invalid = stack.wrapped(ids, counts)
        if invalid:
            raise InvalidIdError(
                f"The gradient of a sharded table has index {invalid[1]}, which is out of range. Apply each "
                "gradient to the table that it was computed for."
            )
        route = stack.route(valid, counts)
        sums = repeats.sum_rows([values], route.places, len(route.rows)) if len(route.places) else values
        sizes = route.counts.sum(1)
        parts += [_split(sums, sizes), _split(route.rows, sizes), list(route.counts)]
    outgoing, results = list(zip(*parts, strict=True)), []
    received = list(zip(*bundles.all_to_all(group, outgoing, "embeddings/gradients"), strict=True))
    for stack, terms, rows, lengths in zip(
        stacks, received[::3], received[1::3], received[2::3], strict=True
    ):
        own = stack.merge(np.concatenate(rows), np.concatenate(lengths))
        results += [
            repeats.sum_rows(terms, own.places, len(own.values)),
            own.values.copy(),
            own.counts.copy(),
        ]
    return results


def _split(array: np.ndarray, sizes: np.ndarray) -> list[np.ndarray]:
    bounds = itertools.accumulate(sizes.tolist(), initial=0)
    return [array[start:stop] for start, stop in itertools.pairwise(bounds)]
