"""Selects the workers that get batches in an elastic job."""

from __future__ import annotations

import threading
from collections.abc import Mapping


class ActiveWorkers:
    """Divides the available workers into active ones, spares and evicted ones.

    An active worker stays active while it is available. An evicted worker is used only to reach `min_workers`, until
    its process restarts. All methods take the available workers with their incarnations; see `Workers.incarnations`.

    Args:
        min_workers: With fewer available workers, none is active.
        max_workers: The most active workers.
        timeout_seconds: How long to wait with fewer than `min_workers`.

    Attributes:
        is_short: Whether the last selection found fewer than `min_workers`.

    Example:
        >>> workers = ActiveWorkers(min_workers=1, max_workers=2, timeout_seconds=60)
        >>> workers.select({0: 0, 1: 0, 2: 0}), workers.select({1: 0, 2: 0}), workers.select({0: 1, 1: 0, 2: 0})
        ([0, 1], [1, 2], [1, 2])
    """

    def __init__(self, *, min_workers: int, max_workers: int, timeout_seconds: float):
        self.min_workers, self.max_workers, self.timeout_seconds = min_workers, max_workers, timeout_seconds
        self.is_short = False
        self._active: list[int] = []
        self._evicted: dict[int, int] = {}
        # Training and evaluation select under different locks.
        self._lock = threading.Lock()

    def select(self, available: Mapping[int, int]) -> list[int]:
        """Returns the active workers."""
        with self._lock:
            healthy = self._healthy(available)
            ordered = sorted(
                available, key=lambda index: (index not in healthy, index not in self._active, index)
            )
            self._active = sorted(ordered[: min(max(len(healthy), self.min_workers), self.max_workers)])
            self.is_short = len(self._active) < self.min_workers
            return [] if self.is_short else list(self._active)

    def num_healthy(self, available: Mapping[int, int]) -> int:
        """Returns how many of the available workers are not evicted."""
        with self._lock:
            return len(self._healthy(available))

    def evict(self, index: int, available: Mapping[int, int]) -> None:
        """Evicts the current process of an available worker."""
        with self._lock:
            self._evicted[index] = available[index]

    def _healthy(self, available: Mapping[int, int]) -> set[int]:
        return {index for index, incarnation in available.items() if self._evicted.get(index) != incarnation}
