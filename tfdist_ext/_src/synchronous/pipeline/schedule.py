"""Orders the forward and backward passes of a stage, and divides blocks into stages."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

SCHEDULES = ("1f1b", "gpipe")


def num_warmup(schedule: str, stage: int, num_stages: int, num_micro_batches: int) -> int:
    """Returns by how many micro-batches a stage's backward passes lag behind its forward passes.

    The stage holds the activations of one more micro-batch than that.
    """
    return (num_micro_batches if schedule == "gpipe" else min(num_stages - stage, num_micro_batches)) - 1


def passes(schedule: str, stage: int, num_stages: int, num_micro_batches: int) -> Iterator[tuple[str, int]]:
    """Yields the direction and the micro-batch of each pass of a stage.

    Example:
        >>> " ".join(f"{name[0]}{index}" for name, index in passes("1f1b", 0, 2, 3))
        'f0 f1 b0 f2 b1 b2'
    """
    lag = num_warmup(schedule, stage, num_stages, num_micro_batches)
    for tick in range(num_micro_batches + lag):
        if tick < num_micro_batches:
            yield "forward", tick
        if tick >= lag:
            yield "backward", tick - lag


def balance(costs: Sequence[float], num_stages: int) -> list[int]:
    """Returns the number of blocks in each stage that minimizes the cost of the slowest stage.

    Example:
        >>> balance([1, 1, 1, 3], num_stages=2)
        [3, 1]
    """
    before = [0, *itertools.accumulate(costs)]
    # By number of blocks covered: the stages' costs in descending order, and their sizes.
    best: dict[int, tuple[list[float], list[int]]] = {0: ([], [])}
    for stage in range(num_stages):
        best = {
            end: min(
                (sorted([*loads, before[end] - before[start]], reverse=True), [*sizes, end - start])
                for start, (loads, sizes) in best.items()
                if start < end
            )
            for end in range(stage + 1, len(costs) + 1)
        }
    return best[len(costs)][1]
