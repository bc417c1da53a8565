"""Estimates the speed of each worker from its latest pushes."""

from __future__ import annotations

import statistics
from collections.abc import Iterable

# The median of a few pushes ignores a stall, and the first push, which includes the optimization of its graph.
_FEWEST, _MOST = 3, 5
# A worker that gets no work is measured again after this many times its last push, which bounds the cost to 3 %.
_REST = 32


class Speeds:
    """The durations and sizes of the latest pushes.

    Attributes:
        samples: The `[seconds, rows]` of each worker's latest pushes.
        seconds: The usual duration of a push, for the workers that have been measured often enough.
        seconds_per_row: The same for one example.
    """

    def __init__(self) -> None:
        self.samples: dict[int, list[list[float]]] = {}
        self.seconds: dict[int, float] = {}
        self.seconds_per_row: dict[int, float] = {}
        self._measured_at: dict[int, float] = {}

    def note(self, worker: int, seconds: float, rows: float, now: float) -> None:
        """Records a push."""
        samples = self.samples[worker] = [*self.samples.get(worker, ())[1 - _MOST :], [seconds, rows]]
        self._measured_at[worker] = now
        if len(samples) >= _FEWEST and (usual := statistics.median(one[0] for one in samples)) > 0:
            self.seconds[worker] = usual
            self.seconds_per_row[worker] = statistics.median(one[0] / one[1] for one in samples)

    def forget(self, worker: int) -> None:
        """Forgets a worker, whose next process may run on another machine."""
        for known in (self.samples, self.seconds, self.seconds_per_row):
            known.pop(worker, None)

    def knows(self, workers: Iterable[int]) -> bool:
        """Returns whether all these workers have been measured often enough."""
        return self.seconds.keys() >= set(workers)

    def is_outdated(self, worker: int, now: float) -> bool:
        """Returns whether a measured worker has rested for so long that it should be measured again."""
        return now - self._measured_at[worker] > _REST * self.seconds[worker]
