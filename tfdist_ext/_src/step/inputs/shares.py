"""Decides which replica computes which examples of a global batch. Pure."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Collection, Iterable
from typing import Any

import numpy as np


def divide(size: Any, weights: Any, ops: Any = np) -> Any:
    """Divides examples in proportion to weights. The first parts with a positive weight get the remainder.

    Args:
        size: The number of examples.
        weights: An integer vector with a positive sum.
        ops: Provides `sum`, `sign`, `cumsum` and `clip` for the type of `weights`.

    Example:
        >>> divide(9, np.array([0, 3, 1, 1])).tolist()
        [0, 6, 2, 1]
    """
    floors, takes_part = size * weights // ops.sum(weights), ops.sign(weights)
    return floors + takes_part * ops.clip(size + 1 - ops.sum(floors) - ops.cumsum(takes_part), 0, 1)


@dataclasses.dataclass(frozen=True)
class Shares:
    """A division of global batches, with a weight for each worker.

    Local replica `i` of worker `w` has the ID `i * len(weights) + w`, and its examples follow those of lower IDs.

    Attributes:
        weights: Integers without a common divisor. A worker with a weight of 0 gets no examples.
        num_local: The number of replicas of each worker, which divide its share evenly.

    Example:
        >>> shares = Shares.of([6, 2], num_local=2)
        >>> shares.weights, shares.rows(16), shares.rows_of_workers(16)
        ((3, 1), (6, 2, 6, 2), (12, 4))
    """

    weights: tuple[int, ...]
    num_local: int = 1

    @classmethod
    def of(cls, weights: Iterable[int], num_local: int = 1) -> Shares:
        """Returns the shares for any multiple of the weights."""
        values = list(map(int, weights))
        divisor = math.gcd(*values)
        return cls(tuple(value // divisor for value in values), num_local)

    @classmethod
    def even(cls, num_workers: int, num_local: int = 1) -> Shares:
        """Returns equal shares."""
        return cls((1,) * num_workers, num_local)

    def among(self, workers: Collection[int]) -> Shares:
        """Returns the shares when only some of the workers take part."""
        return Shares.of((one * (index in workers) for index, one in enumerate(self.weights)), self.num_local)

    def evened(self) -> Shares:
        """Returns equal shares for the workers that take part."""
        return Shares(tuple(min(weight, 1) for weight in self.weights), self.num_local)

    @property
    def is_even(self) -> bool:
        """Whether the workers that take part have equal shares."""
        return max(self.weights) == 1

    @property
    def of_replicas(self) -> np.ndarray:
        """The weight of each replica."""
        return np.array(self.weights * self.num_local, np.int64)

    def rows(self, size: int) -> tuple[int, ...]:
        """Returns the number of examples of each replica in a batch."""
        return _rows(self, size)

    def rows_of_workers(self, size: int) -> tuple[int, ...]:
        """Returns the number of examples of each worker in a batch."""
        rows, count = self.rows(size), len(self.weights)
        return tuple(sum(rows[worker::count]) for worker in range(count))

    def relative(self, worker: int) -> float:
        """Returns a worker's share as a multiple of an even one."""
        return self.weights[worker] * sum(map(bool, self.weights)) / sum(self.weights)

    def for_turn(self, number: int) -> Shares:
        """Returns the shares of a batch that one worker computes whole. The workers' turns follow their weights.

        Example:
            >>> [Shares((3, 1)).for_turn(number).weights for number in range(4)]
            [(1, 0), (1, 0), (0, 1), (1, 0)]
        """
        turns = _turns(self)
        return turns[number % len(turns)]


@functools.lru_cache(maxsize=16)
def _turns(shares: Shares) -> list[Shares]:
    alone = {worker: shares.among([worker]) for worker, weight in enumerate(shares.weights) if weight}
    times = [
        ((n + 0.5) / weight, worker) for worker, weight in enumerate(shares.weights) for n in range(weight)
    ]
    return [alone[worker] for _, worker in sorted(times)]


@functools.lru_cache(maxsize=1024)
def _rows(shares: Shares, size: int) -> tuple[int, ...]:
    return tuple(divide(size, shares.of_replicas).tolist())


def rows_per_replica(num_rows: int, num_replicas: int) -> list[int]:
    """Splits the rows of one global batch over the replicas, as evenly as whole rows allow.

    The first `num_rows % num_replicas` replicas get one row more. Replica k's rows follow replica k-1's, so that
    putting the replicas' rows one after another restores the order of the batch.

    Args:
        num_rows: Rows of the global batch, >= 0.
        num_replicas: Number of replicas over all workers, >= 1.

    Returns:
        `num_replicas` row counts that sum to `num_rows`.

    Raises:
        ValueError: A negative count of rows, or no replica.

    Example:
        >>> rows_per_replica(5, 4)
        [2, 1, 1, 1]
    """
    if num_rows < 0 or num_replicas < 1:
        raise ValueError(
            "Arguments must be `num_rows` >= 0 and `num_replicas` >= 1; "
            f"received num_rows={num_rows}, num_replicas={num_replicas}."
        )
    return list(Shares.even(num_replicas).rows(num_rows))
