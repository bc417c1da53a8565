"""Decides which part of each variable a worker updates when the optimizer is sharded."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple


class Request(NamedTuple):
    """A variable to divide along `axis`, or to assign whole to one worker."""

    shape: tuple[int, ...]
    axis: int
    is_whole: bool = False


def even_sizes(length: int, num_parts: int) -> list[int]:
    """Returns sizes that add up to `length` and differ by at most one, the larger ones first."""
    return [length // num_parts + (index < length % num_parts) for index in range(num_parts)]


def choose_axis(shape: Sequence[int], num_workers: int) -> int:
    """Returns the first axis that divides almost evenly, else the longest. Parts of axis 0 need no copy."""
    even = (axis for axis, size in enumerate(shape) if size % num_workers == 0 or size >= 16 * num_workers)
    return next(even, list(shape).index(max(shape)))


def divide(requests: Sequence[Request], num_workers: int) -> list[list[int]]:
    """Returns each worker's length along the axis of each variable.

    Whole variables and remainders go to the workers with the fewest elements so far, largest variables first.
    """
    loads, plan = [0] * num_workers, [[0] * num_workers for _ in requests]
    for index in sorted(range(len(requests)), key=lambda index: -math.prod(requests[index].shape)):
        shape, axis, is_whole = requests[index]
        sizes = even_sizes(shape[axis], 1 if is_whole else num_workers)
        for worker, size in zip(sorted(range(num_workers), key=loads.__getitem__), sizes, strict=False):
            plan[index][worker] = size
            loads[worker] += size * math.prod(shape[:axis] + shape[axis + 1 :])
    return plan
