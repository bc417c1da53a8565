"""Decides which settings to try and which ones win. Pure: trials and time are arguments.

The search changes one setting at a time, and keeps each change that is faster than the best settings so far. A
candidate that looks faster is run again after another run of those, so that a change in the host's load cannot win.
"""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Callable, Collection, Iterator
from typing import Any

from tfdist_ext._src.tools.launch.tuning.host import Host
from tfdist_ext._src.tools.launch.tuning.measurement import Failure, Measurement
from tfdist_ext._src.tools.launch.tuning.settings import Settings

MIN_SPEEDUP = 1.03
# A candidate may take this much longer than the baseline, for example to compile, before it counts as hung.
_TIMEOUT_FACTOR, _TIMEOUT_MARGIN_SECONDS = 3, 30.0
# On either side of the default, 4 MiB.
_SMALL_BUCKET_BYTES, _LARGE_BUCKET_BYTES = 2**20, 2**25

Trial = Callable[[Settings, float], Measurement | Failure]
"""Runs a candidate within a timeout in seconds."""


@dataclasses.dataclass
class Row:
    """One candidate and its results.

    Attributes:
        settings: The candidate.
        runs: Its measurements.
        failure: Why it was not measured, or why a repetition failed.
        verdict: How it compared with the best candidate before it.
    """

    settings: Settings
    runs: list[Measurement] = dataclasses.field(default_factory=list)
    failure: Failure | None = None
    verdict: str = "not confirmed"

    @property
    def rate(self) -> float:
        """Examples per second."""
        return statistics.median(run.rate for run in self.runs)


def is_faster(row: Row, other: Row) -> bool:
    """Returns whether every run of a candidate beats every run of another, by more than the noise within runs."""
    if min(run.rate for run in row.runs) < MIN_SPEEDUP * max(run.rate for run in other.runs):
        return False
    own, others = (statistics.quantiles([r for run in one.runs for r in run.rates]) for one in (row, other))
    return own[0] > others[-1]


def worker_counts(num_cpus: int) -> Iterator[int]:
    """Yields the numbers of workers to try: each divides the CPUs, and is at least twice the one before.

    Example:
        >>> list(worker_counts(1)), list(worker_counts(6)), list(worker_counts(48))
        ([], [2, 6], [2, 4, 8, 16, 48])
    """
    last = 1
    for count in range(2, num_cpus + 1):
        if num_cpus % count == 0 and count >= 2 * last:
            yield (last := count)


def _measured(*rows: Row | None) -> list[Row]:
    return [row for row in rows if row is not None and not row.failure]


class _OutOfTime(Exception):
    pass


class Search:
    """One search. Its attributes are valid at any time, so an interrupted search can be shown.

    Args:
        trial: Runs a candidate.
        clock: Returns the time in seconds.
        host: The resources of the candidates.
        max_seconds: The limit for all trials together.
        num_workers: The required number of workers, or None to search for it.
        set_by_user: The settings that the environment decides.
        has_mpi: Whether MPI is installed.
        num_hosts: How many hosts train together. `host` and all numbers of workers describe one of them.

    Attributes:
        rows: The candidates so far, beginning with the baseline.
        best: The winner so far. It has a failure only if the baseline could not be measured.
        fixed: The settings that the environment or the script decides, which are not tried.
        ran_out_of_time: Whether trials were left out.
    """

    def __init__(
        self,
        trial: Trial,
        clock: Callable[[], float],
        host: Host,
        *,
        max_seconds: float,
        num_workers: int | None = None,
        set_by_user: Collection[str] = (),
        has_mpi: bool = False,
        num_hosts: int = 1,
    ):
        self.num_hosts = num_hosts
        self._trial, self._clock, self._host, self._num_workers = trial, clock, host, num_workers
        self._deadline, self._max_seconds = clock() + max_seconds, max_seconds
        self._baseline_seconds, self._has_mpi = 0.0, has_mpi
        self.best = Row(Settings(num_workers=num_workers or 1), verdict="baseline")
        self.rows = [self.best]
        self.fixed = set(set_by_user)
        self.ran_out_of_time = False

    def run(self) -> None:
        """Measures the baseline and then the other candidates, those with the largest usual gain first."""
        started = self._clock()
        result = self._trial(self.best.settings, self._max_seconds)
        if isinstance(result, Failure):
            self.best.failure = result
            return
        self.best.runs.append(result)
        self._baseline_seconds = self._clock() - started
        self.fixed.update(result.set_by_script)
        try:
            if not result.num_gpus:
                self._search_cpus(result)
            elif result.has_strategy:
                self._search_gpus(result)
        except _OutOfTime:
            self.ran_out_of_time = True

    def _search_cpus(self, baseline: Measurement) -> None:
        self._try(onednn=not baseline.uses_onednn)
        self._try(keep_memory=True)
        if baseline.has_strategy:
            self._try(xla=not baseline.uses_xla)
            self._try_workers()
            self._try_mpi()
        self._try_threads()
        if self.best.settings.num_workers * self.num_hosts > 1:
            self._try_buckets(baseline.gradient_bytes)

    def _search_gpus(self, baseline: Measurement) -> None:
        """Tries combinations, because more workers and smaller buckets can pay off only once XLA is off."""
        default = [self.best]
        if self._num_workers is None and baseline.num_gpus > 1:
            default += _measured(self._try(num_workers=baseline.num_gpus))
        elif self.best.settings.num_workers > 1:
            self._try(may_win=False, num_workers=1)
        other = _measured(*(self._try(start=row, xla=not baseline.uses_xla) for row in default))
        if baseline.num_replicas > 1:
            for start in [self._fastest(rows) for rows in (default, other) if rows]:
                self._try_buckets(baseline.gradient_bytes, start)

    def _fastest(self, rows: list[Row]) -> Row:
        return self.best if self.best in rows else max(rows, key=lambda row: row.rate)

    def _try_workers(self) -> None:
        can_pin = bool(self._host.pinnable_cpus)
        if self._num_workers is None:
            for count in worker_counts(self._host.num_cpus):
                row = self._try(num_workers=count, pin_cores=can_pin)
                if row is not None and (row.failure or is_faster(self.best, row)):
                    break
            if self.best.settings.pin_cores:
                self._try(pin_cores=False)
        elif self._num_workers > 1:
            self._try(may_win=False, num_workers=1)
            if can_pin and self._num_workers <= self._host.num_cpus:
                self._try(pin_cores=True)

    def _try_mpi(self) -> None:
        """Tries the fastest workers with MPI, which can beat one process even where the ring does not."""
        several = [row for row in self.rows if row.settings.num_workers > 1 and not row.failure]
        if self._has_mpi and several:
            row = self._fastest(several)
            self._try(mpi=True, num_workers=row.settings.num_workers, pin_cores=row.settings.pin_cores)

    def _try_threads(self) -> None:
        share = self._host.num_cpus // self.best.settings.num_workers
        if share > 1:
            self._try(intra_op_threads=share // 2)
        if share > 2:
            self._try(inter_op_threads=2)

    def _try_buckets(self, gradient_bytes: int, start: Row | None = None) -> None:
        if gradient_bytes > _SMALL_BUCKET_BYTES:
            self._try(start=start, bucket_bytes=_SMALL_BUCKET_BYTES)
        if gradient_bytes > _LARGE_BUCKET_BYTES / 4:
            self._try(start=start, bucket_bytes=_LARGE_BUCKET_BYTES)

    def _try(self, may_win: bool = True, start: Row | None = None, **changes: Any) -> Row | None:
        """Compares the best settings with a variant of them or of `start`, unless the user has decided a change."""
        if self.fixed & changes.keys():
            return None
        self._seconds_left()
        best, row = self.best, Row(dataclasses.replace((start or self.best).settings, **changes))
        self.rows.append(row)
        needed_bytes = best.runs[0].peak_bytes * row.settings.num_workers / best.settings.num_workers
        if row.settings.num_workers > best.settings.num_workers and needed_bytes > (
            self._host.memory_bytes or needed_bytes
        ):
            row.failure = Failure(f"not run, because it could need {needed_bytes / 2**30:.1f} GiB of memory")
        else:
            self._measure(row)
        if may_win and not row.failure and is_faster(row, best):
            # The best settings have worked before, so a failure now says nothing about the comparison.
            if isinstance(again := self._run_trial(best.settings), Measurement):
                best.runs.append(again)
            if is_faster(row, best):
                self._measure(row)
        if not row.failure:
            row.verdict = (
                "faster" if is_faster(row, best) else "slower" if is_faster(best, row) else "within noise"
            )
            if may_win and row.verdict == "faster":
                self.best = row
        return row

    def _measure(self, row: Row) -> None:
        result = self._run_trial(row.settings)
        if isinstance(result, Failure):
            row.failure = result
        else:
            row.runs.append(result)

    def _run_trial(self, settings: Settings) -> Measurement | Failure:
        timeout_seconds = _TIMEOUT_FACTOR * self._baseline_seconds + _TIMEOUT_MARGIN_SECONDS
        return self._trial(settings, min(timeout_seconds, self._seconds_left()))

    def _seconds_left(self) -> float:
        seconds = self._deadline - self._clock()
        if seconds < self._baseline_seconds:
            raise _OutOfTime
        return seconds
