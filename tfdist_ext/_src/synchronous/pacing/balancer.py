"""Turns the time that each worker needs for its part of a step into shares. Pure.

A worker's time is modelled as its slowness times the sum of its examples and a fixed cost. After each step, the latest
2, 4, 8, ... steps are examined. The newer half of such a window proposes the shares with the shortest slowest worker,
and they are adopted if three quarters of the whole window would have gained enough. Short windows need large gains.
Once a worker's speed has jumped, a single step is examined too, until one of them proves to be a false alarm.

Every worker applies this rule to the same times, so it uses only arithmetic that is the same on all processors.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from tfdist_ext._src.step.inputs.shares import Shares

_LONGEST_WINDOW = 2048
# The resolution of shares, in units of an even share. It is coarser where each size needs a compilation.
_UNITS, _COMPILED_UNITS = 32, 8
# The fraction of a step that a change must save: `(_GAIN + _GAIN_PER_NOISE * noise) / sqrt(steps)`, or `_LEAST_GAIN`.
_GAIN, _GAIN_PER_NOISE, _LEAST_GAIN = 0.3, 4.0, 0.03
# The noise is a running median of how much a worker's time varies between steps, relative to that of the others.
_FIRST_NOISE, _NOISE_STEP, _LEAST_NOISE = 0.05, 1.15, 0.01
# A window must have lost this much time, in addition to that of a compilation.
_LEAST_SECONDS = 0.2
# Even shares are preferred unless they take this much longer than the best ones.
_EVEN_MARGIN = 1.06
# A worker gets examples back without a gain after so many steps, if its share grows by this factor.
_RECOVERY_STEPS, _RECOVERY_GROWTH = 8, 1.25
# The fixed costs that are tried, in even shares, and how well one of them must explain the effect of a change.
_FIXED_COSTS = (0.0, 0.05, 0.1, 0.2, 0.35, 0.5, 0.75, 1.0, 1.5, 2.0, 4.0)
_FIT_STEPS, _FIT_SPREAD, _FIT_CHANGE = 2, 1.2, 1.5
# Shares are reset after so many batches that were too small to measure every worker.
_MOST_UNMEASURED = 3


class Timing(NamedTuple):
    """One step.

    Attributes:
        seconds: Each worker's own time, without waiting. It is 0 for a worker without examples.
        shares: How the batch was divided.
        batch_size: The size of the global batch.
        is_first: Whether it was the first run of its trace on any worker.
        compiles: Whether each new size needs a compilation.
    """

    seconds: Sequence[float]
    shares: Shares
    batch_size: int
    is_first: bool = False
    compiles: bool = False


class Balancer:
    """Chooses the shares of one kind of step. Workers without a share in `shares` are absent.

    Attributes:
        shares: The shares for the next step.
        slowness: Each worker's time per example relative to the fastest, as estimated at the latest change.

    Example:
        >>> balancer = Balancer(Shares.even(2))
        >>> [balancer.observe(Timing([1.0, 3.0], Shares.even(2), 64)).weights for _ in range(2)]
        [(1, 1), (3, 1)]
    """

    def __init__(self, shares: Shares):
        self._workers = [worker for worker, weight in enumerate(shares.weights) if weight]
        self._seconds = np.empty([2 * _LONGEST_WINDOW, len(self._workers)])
        self.slowness = [1.0] * len(shares.weights)
        self._fixed_cost, self._compile_seconds, self._noise = 0.0, 0.0, _FIRST_NOISE
        self._compiled: set[tuple[int, ...]] = set()
        self._shortest_window = 2
        self.start_from(shares)

    def start_from(self, shares: Shares) -> None:
        """Adopts shares, and forgets the times under earlier ones."""
        self.shares, self._count, self._size, self._num_unmeasured = shares, 0, 0, 0
        # The rows and the times before the latest change, until they have been compared with those after it.
        self._before: tuple[np.ndarray, np.ndarray] | None = None
        # The shares to return to, unless the next step confirms a change that was based on a single one.
        self._fallback: Shares | None = None

    def observe(self, step: Timing) -> Shares:
        """Takes the times of a step, and returns the shares for the next one."""
        if self._has_compiled(step) or step.shares != self.shares:
            return self.shares
        seconds = [step.seconds[worker] for worker in self._workers]
        self._num_unmeasured = 0 if min(seconds) > 0 else self._num_unmeasured + 1
        if self._num_unmeasured >= _MOST_UNMEASURED:
            self.start_from(self.shares.evened())
        if min(seconds) <= 0:
            return self.shares
        self._size = max(self._size, step.batch_size)
        if self._takes_back(np.array(seconds)):
            return self.shares
        if self._count == len(self._seconds):
            self._seconds[:_LONGEST_WINDOW], self._count = self._seconds[_LONGEST_WINDOW:], _LONGEST_WINDOW
        if self._count:
            self._note_noise(seconds, self._seconds[self._count - 1].tolist())
        self._seconds[self._count] = seconds
        self._count += 1
        if self._before is not None and self._count == _FIT_STEPS:
            self._fit_fixed_cost(*self._before)
        length = 2
        while length <= min(self._count, _LONGEST_WINDOW) and self._count % (length // 2) == 0:
            self._examine(self._seconds[self._count - length : self._count], step.compiles)
            length *= 2
        if self._shortest_window == 1 and self._count and not step.compiles:
            self._examine(self._seconds[self._count - 1 : self._count], compiles=False)
        return self.shares

    def _takes_back(self, seconds: np.ndarray) -> bool:
        """Returns to the fallback if it would have been faster in a step, and returns whether it did."""
        fallback, self._fallback = self._fallback, None
        if fallback is None:
            return False
        then, now = (self._loads(self._rows(shares), self._fixed_cost) for shares in (fallback, self.shares))
        if (seconds * then / now).max() > seconds.max():
            return False
        self._shortest_window = 2
        self.start_from(fallback)
        return True

    def _has_compiled(self, step: Timing) -> bool:
        """Returns whether the times of a step include work that later steps of its size will not have."""
        if step.is_first:
            self._compiled.clear()
            self._count = self._size = 0
            self._before = None
        rows = step.shares.rows(step.batch_size)
        if not step.compiles or rows in self._compiled:
            return step.is_first
        self._compiled.add(rows)
        if step.batch_size >= self._size:
            self._compile_seconds = max(step.seconds)
        return True

    def _note_noise(self, seconds: Sequence[float], previous: Sequence[float]) -> None:
        ratios = sorted(now / before for now, before in zip(seconds, previous, strict=True))
        quarter = (len(ratios) - 1) // 4
        is_larger = (ratios[-1 - quarter] / ratios[quarter] - 1) / 2 > self._noise
        self._noise = self._noise * _NOISE_STEP if is_larger else max(self._noise / _NOISE_STEP, _LEAST_NOISE)

    def _rows(self, shares: Shares) -> np.ndarray:
        return np.array(shares.rows_of_workers(self._size), np.float64)[self._workers]

    def _loads(self, rows: np.ndarray, fixed_cost: float) -> np.ndarray:
        return rows + fixed_cost * self._size / len(self._workers)

    def _fit_fixed_cost(self, rows_before: np.ndarray, seconds_before: np.ndarray) -> None:
        """Estimates the fixed cost from the effect of a change, unless the workers' speeds have changed too."""
        rows, ratios = self._rows(self.shares), self._seconds[: self._count].min(axis=0) / seconds_before
        if _spread(rows / rows_before) < _FIT_CHANGE:
            return
        spread, cost = min(
            (_spread(ratios * self._loads(rows_before, cost) / self._loads(rows, cost)), cost)
            for cost in _FIXED_COSTS
        )
        if spread <= _FIT_SPREAD:
            self._fixed_cost = cost

    def _examine(self, window: np.ndarray, compiles: bool) -> None:
        longest, rows = window.max(axis=1), self._rows(self.shares)
        duration = math.fsum(longest.tolist())
        if duration < _LEAST_SECONDS or not rows.all():
            return
        typical, loads = _median(window[len(window) // 2 :]), self._loads(rows, self._fixed_cost)
        needed = max(_LEAST_GAIN, (_GAIN + _GAIN_PER_NOISE * self._noise) / math.sqrt(len(window)))
        may_recover = len(window) >= _RECOVERY_STEPS and not self.shares.is_even
        slowness = typical / loads
        balanced = math.fsum(loads.tolist()) / math.fsum((1 / slowness).tolist())
        if balanced > (1 - needed) * typical.max() and not may_recover:
            return
        proposed = self._best(slowness, compiles)
        if proposed == self.shares:
            return
        new_rows = self._rows(proposed)
        if len(window) == 2:
            # Speeds change in the middle of a step, so the older one only has to confirm who is slow.
            window = np.where(new_rows > rows, np.minimum(window, typical), window)
            longest = window.max(axis=1)
        gains = np.sort(
            1 - (window * (self._loads(new_rows, self._fixed_cost) / loads)).max(axis=1) / longest
        )
        gain = gains[len(gains) // 4]
        cost = self._compile_seconds if compiles and proposed.rows(self._size) not in self._compiled else 0.0
        pays = gain >= needed and gain * duration >= _LEAST_SECONDS + cost
        is_small = _RECOVERY_GROWTH * rows * len(rows) <= self._size
        grows = proposed.is_even or (is_small & (new_rows >= _RECOVERY_GROWTH * rows)).any()
        is_affordable = _LEAST_GAIN * duration >= cost
        if pays or (may_recover and grows and is_affordable and gains[len(gains) // 2] >= 0):
            if len(window) == 2 < self._count:
                self._shortest_window = 1
            fallback = self.shares if len(window) == 1 else None
            self.start_from(proposed)
            self._before, self._fallback = (rows, typical), fallback
            for worker, value in zip(self._workers, (slowness / slowness.min()).tolist(), strict=True):
                self.slowness[worker] = value

    def _best(self, slowness: np.ndarray, compiles: bool) -> Shares:
        """Returns the shares with the shortest slowest worker. Each worker keeps some, so that it is measured."""
        count = len(self._workers)
        total = min(self._size // self.shares.num_local, (_COMPILED_UNITS if compiles else _UNITS) * count)
        unit, fixed, costs = self._size / total, self._fixed_cost * self._size / count, slowness.tolist()
        weights = dict.fromkeys(self._workers, 1)
        offers = [(one * (fixed + 2 * unit), worker, one) for worker, one in zip(weights, costs, strict=True)]
        heapq.heapify(offers)
        for _ in range(total - count):
            _, worker, cost = offers[0]
            weights[worker] += 1
            heapq.heapreplace(offers, (cost * (fixed + (weights[worker] + 1) * unit), worker, cost))
        best = Shares.of((weights.get(one, 0) for one in range(len(self.slowness))), self.shares.num_local)

        def seconds(shares: Shares) -> float:
            return float((slowness * self._loads(self._rows(shares), self._fixed_cost)).max())

        return best.evened() if seconds(best.evened()) <= _EVEN_MARGIN * seconds(best) else best


def _median(values: np.ndarray) -> np.ndarray:
    """Returns the lower median of each column. Disturbances only make a step longer."""
    return np.sort(values, axis=0)[(len(values) - 1) // 2]


def _spread(values: np.ndarray) -> float:
    return float(values.max() / values.min())
