"""Decides from the phases of steps whether one process would train faster.

No single process is timed. Its time is estimated generously, as the computation of all workers in sequence on the
resources of one, so a job can be slower than one process without being reported. Workers on one host add no cores, so
there a large share of communication is reported as a possible slowdown.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from tfdist_ext._src.cluster.run_records.recording.windows import AFTERWARDS, Record

_WARM_UP_STEPS = 20
_FEWEST_STEPS, _FEWEST_SECONDS = 200, 10.0
# A cost must exceed what it is compared with by this factor.
_MARGIN = 1.2
_SMALLEST_OVERHEAD = 0.1
_OVERHEAD_ON_ONE_HOST = 0.25


class Slowdown(NamedTuple):
    """The message for the user, and the share of the time that distribution takes."""

    text: str
    share: float


class SlowdownWatch:
    """Examines consecutive periods of each `fit` in the records of one process, until it finds a slowdown."""

    def __init__(self) -> None:
        self._has_found, self._epoch_ended = False, 0.0
        self._ends: dict[str, float] = {}
        self._restart(None)

    def add(self, record: Record) -> Slowdown | None:
        """Takes any record. Returns a slowdown at most once."""
        kind = record["kind"]
        if kind == "fit_described":
            self._restart(record if record["overhead_phases"] and not self._has_found else None)
        elif self._fit is None:
            return None
        elif kind in ("fit_ended", "membership_changed", "worker_lost", "worker_overdue", "worker_evicted"):
            self._restart(None)
        elif kind == "epoch_ended":
            self._epoch_ended = record["at"]
        elif kind in AFTERWARDS and self._completes_period(record):
            found = _slowdown(kind, self._fit, [_typical(some) for some in self._times.values()])
            self._has_found = found is not None
            self._restart(None if found else self._fit)
            return found
        return None

    def _restart(self, fit: Record | None) -> None:
        self._fit = fit
        # The seconds of each step, by task and phase.
        self._times: dict[str, dict[str, list[float]]] = {}
        self._steps, self._seconds = -_WARM_UP_STEPS, 0.0

    def _completes_period(self, window: Record) -> bool:
        is_warm = self._steps >= 0 and not window.get("startup_seconds")
        # The first push of an epoch has waited for validation and epoch callbacks.
        has_paused = window["kind"] == "pushes" and self._ends.get(window["task"], 0.0) < self._epoch_ended
        self._ends[window["task"]] = window["ended"]
        self._steps += window["count"]
        if has_paused or not is_warm:
            return False
        times = self._times.setdefault(window["task"], {})
        for phase, seconds in window["seconds"].items():
            times.setdefault(phase, []).extend(seconds / window["count"] for _ in range(window["count"]))
        self._seconds += window["ended"] - window["began"]
        return self._steps >= _FEWEST_STEPS and self._seconds >= _FEWEST_SECONDS * len(self._times)


def _typical(times: Mapping[str, Sequence[float]]) -> dict[str, float]:
    """Returns the median step by phase, which pauses such as validation and checkpoints do not affect."""
    return {phase: statistics.median(seconds) for phase, seconds in times.items()}


def _slowdown(kind: str, fit: Mapping[str, Any], workers: Sequence[Mapping[str, float]]) -> Slowdown | None:
    step = {phase: statistics.fmean(one[phase] for one in workers) for phase in workers[0]}
    total = sum(seconds for phase, seconds in step.items() if phase not in AFTERWARDS[kind])
    overhead = sum(step[phase] for phase in fit["overhead_phases"])
    if not all(one["compute"] for one in workers) or overhead < _SMALLEST_OVERHEAD * total:
        return None
    if kind == "steps":
        # Workers may divide the work of an input pipeline, but arrays need none.
        divided = step["compute"] + (0.0 if fit["input"] == "arrays" else step["input"])
        is_slower = overhead > _MARGIN * (fit["num_workers"] - 1) * divided
        unit, cause = "step", "communicating with or waiting for other workers"
    else:
        phases = ("input", "compute", *fit["overhead_phases"])
        rate = sum(1 / sum(one[phase] for phase in phases) for one in workers)
        # The forward pass can overlap with the pull, and takes about half as long as the backward pass.
        alone = step["input"] + step["compute"] + min(step["pull"], step["compute"] / 2) + step["apply"]
        is_slower = len(workers) >= fit["num_workers"] and 1 / rate > _MARGIN * alone
        unit, cause = "batch", "communicating with or waiting for the chief and the servers"
    if is_slower:
        verdict = "would probably train faster in one process"
    elif kind == "steps" and fit.get("num_hosts") == 1 and overhead > _OVERHEAD_ON_ONE_HOST * total:
        verdict = "may train faster in one process, which would have the same cores"
    else:
        return None
    text = (
        f"This job {verdict}. Of the {1e3 * total:.1f} ms per {unit}, a worker "
        f"spends {step['compute'] / total:.0%} computing gradients and {overhead / total:.0%} {cause}. "
        "Increase the batch size, or train this model without distribution."
    )
    return Slowdown(text, overhead / total)
