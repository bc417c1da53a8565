"""The length and the clock of the runs of a comparison."""

from __future__ import annotations

import dataclasses
import math
import random
import statistics

_NUM_EVALUATIONS = 25
# The share of real work in a step, or of snapshots in a run, above which wall times get a note.
_MAX_OVERHEAD = 0.2


@dataclasses.dataclass(frozen=True, kw_only=True)
class Schedule:
    """The length of a run, its delays and its evaluations. See `compare_policies` for the fields."""

    num_batches: int
    clock: str
    step_seconds: float = 0.0
    jitter_seconds: float = 0.0
    straggler_factor: float = 1.0
    straggler_from: float = 0.0
    evaluate_every_seconds: float | None = None

    def __post_init__(self) -> None:
        every = self.evaluate_every_seconds
        for name, is_valid, expected in (
            ("num_batches", isinstance(self.num_batches, int) and self.num_batches > 0, "a positive integer"),
            ("clock", self.clock in ("simulated", "wall"), '"simulated", "wall" or None'),
            ("step_seconds", 0 <= self.step_seconds < math.inf, "finite and at least 0"),
            ("step_seconds", self.step_seconds or self.clock == "wall", "positive on the simulated clock"),
            ("jitter_seconds", 0 <= self.jitter_seconds < math.inf, "finite and at least 0"),
            ("straggler_factor", 1 <= self.straggler_factor < math.inf, "finite and at least 1"),
            ("straggler_from", 0 <= self.straggler_from < 1, "at least 0 and below 1"),
            ("evaluate_every_seconds", every is None or every > 0, "positive or None"),
        ):
            if not is_valid:
                raise ValueError(f"Argument `{name}` must be {expected}; received {vars(self)[name]!r}.")
        if self.straggler_factor > 1 and not self.step_seconds:
            raise ValueError(
                "`straggler_factor` multiplies `step_seconds`, which is 0. Set it, for example to 0.02."
            )

    def is_evaluation_due(self, seconds: float, num_batches: int) -> bool:
        """Returns whether the next point of the curve is due, given the progress since the last one."""
        if self.evaluate_every_seconds is not None:
            return round(seconds, 9) >= self.evaluate_every_seconds
        return num_batches >= self.num_batches / _NUM_EVALUATIONS


class RunClock:
    """The pace and the progress of one run; see `paced_drivers.Pace`.

    Args:
        schedule: The schedule of the run.
        seed: Determines the jitter. Each worker draws the same sequence under every policy.
        num_workers: The number of workers, or None for one device, which is never slow.

    Attributes:
        num_applied: The number of applied batches.
        now: The reading of the driver's clock at the last update.
        slow_since: `now` and `num_applied` when the last worker became slow, or None.
    """

    def __init__(self, schedule: Schedule, seed: int, num_workers: int | None):
        self.schedule, self._seed, self.num_workers = schedule, seed, num_workers or 1
        self._has_straggler = num_workers is not None and schedule.straggler_factor > 1
        self._generators: dict[int, random.Random] = {}
        self.num_applied, self.now = 0, 0.0
        self.slow_since = (0.0, 0) if self._has_straggler and not schedule.straggler_from else None
        self.compute_seconds: list[float] = []
        self.apply_seconds: list[float] = []
        self._shares: list[float] = []
        self._warm: tuple[float, int] | None = None

    def batch_seconds(self, worker: int, share: float = 1.0) -> float:
        """Returns the simulated time of a share of a worker's next batch. Jitter does not shrink with the share."""
        self._shares.append(share)
        if worker not in self._generators:
            self._generators[worker] = random.Random(f"{self._seed}/{worker}")
        is_slow = self.slow_since is not None and worker == self.num_workers - 1
        jitter = self.schedule.jitter_seconds * self._generators[worker].expovariate(1)
        factor = self.schedule.straggler_factor if is_slow else 1
        return self.schedule.step_seconds * factor * share + jitter

    def applied(self, num_batches: int, seconds: float) -> None:
        """Records an update."""
        self.num_applied, self.now = self.num_applied + num_batches, seconds
        total = self.schedule.num_batches
        if self._has_straggler and self.num_applied >= self.schedule.straggler_from * total:
            self.slow_since = self.slow_since or (seconds, self.num_applied)
        if self._warm is None or self.num_applied <= min(3 * self.num_workers, total / 4):
            self._warm = seconds, self.num_applied

    def training_seconds(self, reading: float, num_applied: int) -> float:
        """Converts a reading, after the run. The first batches include tracing, so they count at the later rate."""
        if self.schedule.clock == "simulated" or self._warm is None:
            return reading
        start, num_first = self._warm
        rate = (self.now - start) / max(1, self.num_applied - num_first)
        return rate * min(num_applied, num_first) + (reading - start if num_applied > num_first else 0)

    def distortion(self, snapshot_seconds: float, shares_host: bool) -> str | None:
        """Returns why the times of the finished run do not represent its cluster, or None."""
        step = self.schedule.step_seconds
        if self.schedule.clock == "simulated":
            return None
        if shares_host and not step:
            return (
                "The workers shared one process, so these times do not predict a cluster. Set `step_seconds`."
            )
        if self._warm is None or self._warm[1] == self.num_applied:
            return "One update is too short to time. Raise `num_batches`."
        if step and self.compute_seconds:
            # During one step, a worker computes a batch or several parts, and the server applies a batch of each.
            real = statistics.median(self.compute_seconds) / statistics.fmean(self._shares or [1])
            real += self.num_workers * statistics.median(self.apply_seconds)
            if real > _MAX_OVERHEAD * step:
                return (
                    f"The host was too busy for `step_seconds={step:g}`: real work took over {_MAX_OVERHEAD:.0%} of "
                    'that. Raise it, or pass `clock="simulated"`.'
                )
        if snapshot_seconds > _MAX_OVERHEAD * self.training_seconds(self.now, self.num_applied):
            return (
                f"Copying weights took over {_MAX_OVERHEAD:.0%} of the time. Raise `evaluate_every_seconds`."
            )
        return None
