"""Who is slow, in what, since when, and what does it cost? Pure.

A worker is compared with the median of the others, in what it does itself: where it waits for somebody it is not slow.
The run is cut into stretches of equal length. A worker is late in one of them if it needs more than `LATE` times as
long as the others; it is a straggler if there is a time in which it was late nearly always, too long for chance, or
if it was much later at times. The time of input and computation is scaled to an even share of the batch.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import statistics
from collections.abc import Iterator, Sequence, Set

from tfdist_ext._src.cluster.run_records.analysis import slow_links
from tfdist_ext._src.cluster.run_records.analysis.run import OWN_PHASES, Run
from tfdist_ext._src.cluster.run_records.analysis.straggler import Straggler
from tfdist_ext._src.cluster.run_records.recording.windows import Record, share_of

LATE = 1.1
_MOST_STRETCHES = 40
_FEWEST_STRETCHES = 6
# Of a step; less is not worth a word.
_LEAST_COST = 0.05
# Higher, because the chief usually has a few more callbacks than the others.
_LEAST_CALLBACK_COST = 0.2
# So much of its time must a straggler have been late, and so long of the run that time must be.
_LATE_SHARE = 0.8
_SHORTEST = 0.2
# By how many standard errors its times must differ: parts of a run are many, and one of them is late by chance.
_STANDARD_ERRORS = 5.0
# A worker that is slow only at times must take so many times as long, in this fraction of the run.
_MUCH_LATER, _SHORTEST_AT_TIMES = 1.5, 0.1
_PER_EXAMPLE = ("input", "compute")
_STRETCHES_PER_WINDOW = 10
_FEWEST_RECORDS = 3


def stragglers(run: Run) -> list[Straggler]:
    """Returns the slow workers of a run, those first that cost most."""
    if len(run.windows) < 2 or run.of_kind("pipeline_timed"):  # Stages do different work.
        return []
    stretches = _stretches(run)
    found = [one for task in run.windows if (one := _straggler(run, task, stretches)) is not None]
    if not found and run.kind == "steps":
        found = _slow_between_steps(run) or slow_links.slow_senders(run)
    return sorted(found, key=lambda one: -one.lost_seconds)


def current_stragglers(
    run: Run, current: Set[str], *, slowdown: float, window_seconds: float
) -> list[Straggler]:
    """Returns the workers that have been slow throughout the last `window_seconds` of training, slowest first.

    Pauses such as validation do not count toward the window. Under parameter servers, a worker that has finished its
    share of an epoch is idle, and the others are compared with its latest time.

    Args:
        run: The recent records of the workers that train.
        current: The workers that still report. Only these can be stragglers.
        slowdown: How many times as long as the median of the others a worker must take per batch.
        window_seconds: For how long.

    Returns:
        Stragglers whose `factor` is the slowdown of a whole batch rather than of one phase.
    """
    if len(run.windows) < 2 or run.of_kind("pipeline_timed"):
        return []
    stretches = _last_stretches(run, current, window_seconds / _STRETCHES_PER_WINDOW)
    found = (_current_straggler(run, task, stretches, slowdown) for task in sorted(current))
    return sorted((one for one in found if one is not None), key=lambda one: -one.factor)


def _last_stretches(run: Run, current: Set[str], length_seconds: float) -> list[_Stretch]:
    """Returns the last stretches in which a worker trained and can be compared, in chronological order."""
    # Workers report at different times, and a slow one reports last.
    end = min(max(record["ended"] for record in run.windows[task]) for task in current)
    by_age: dict[int, dict[str, list[Record]]] = {}
    for task, records in run.windows.items():
        for record in records:
            # A batch may be longer than a stretch, so it counts in all that it overlaps.
            newest = max(0, math.floor((end - record["ended"]) / length_seconds))
            oldest = math.ceil((end - record["began"]) / length_seconds)
            for age in range(newest, min(oldest, newest + _STRETCHES_PER_WINDOW + 1)):
                by_age.setdefault(age, {}).setdefault(task, []).append(record)
    stretches = (
        _Stretch(
            began=end - (age + 1) * length_seconds,
            ended=end - age * length_seconds,
            seconds={task: _means(run.kind, some) for task, some in by_age[age].items()},
            counts={task: sum(record["count"] for record in some) for task, some in by_age[age].items()},
            idle=_latest_times(run, run.windows.keys() - by_age[age].keys(), end - age * length_seconds),
        )
        for age in sorted(by_age)
    )
    comparable = (one for one in stretches if len(one.seconds) + len(one.idle) > 1)
    # One more than the window holds, because a worker may have become slow late in the oldest one.
    return list(itertools.islice(comparable, _STRETCHES_PER_WINDOW + 1))[::-1]


def _latest_times(run: Run, tasks: Set[str], until: float) -> list[dict[str, float]]:
    """Returns the seconds per phase of each worker's last pushes before a time."""
    if run.kind != "pushes":
        return []
    earlier = ([record for record in run.windows[task] if record["ended"] <= until] for task in tasks)
    return [_means(run.kind, records[-_FEWEST_RECORDS:]) for records in earlier if records]


def _current_straggler(
    run: Run, task: str, stretches: Sequence[_Stretch], slowdown: float
) -> Straggler | None:
    late = [task in one.seconds and one.busy(task) >= slowdown * one.others(task) for one in stretches]
    if len(late) <= _STRETCHES_PER_WINDOW or not (late[0] and late[-1]):
        return None
    if sum(late) < _LATE_SHARE * len(late):
        return None
    chosen = [one for one in stretches if task in one.seconds]
    own = statistics.median(one.busy(task) for one in chosen)
    others = statistics.median(one.others(task) for one in chosen)
    # A single stalled batch can fill the window.
    last = [sum(_own_step(run.kind, record).values()) for record in run.windows[task][-_FEWEST_RECORDS:]]
    if len(last) < _FEWEST_RECORDS or statistics.median(last) < slowdown * others or own <= others:
        return None
    excess = {
        phase: statistics.median(one.seconds[task][phase] - one.others(task, phase) for one in chosen)
        for phase in chosen[0].seconds[task]
    }
    lost_share = 1 - others / own
    return Straggler(
        task=task,
        phase=max(excess, key=lambda name: excess[name]),
        factor=own / others if others > 0 else float("inf"),
        since=chosen[0].began,
        until=chosen[-1].ended,
        is_persistent=True,
        lost_seconds=lost_share * sum(one.ended - one.began for one in chosen),
        lost_share=lost_share,
        share=share_of(run.windows[task][-1]),
    )


def _slow_between_steps(run: Run) -> list[Straggler]:
    """Returns the workers whose callbacks delay the others, who see that time as communication."""
    windows = {
        task: [
            {
                **record,
                "between": max(0.0, record["ended"] - before["ended"] - sum(record["seconds"].values())),
            }
            for before, record in itertools.pairwise(records)
        ]
        for task, records in run.windows.items()
    }
    run = dataclasses.replace(run, windows=windows)
    stretches = _stretches(run)
    found = (_straggler(run, task, stretches) for task in windows)
    return [one for one in found if one and one.phase == "between" and one.lost_share >= _LEAST_CALLBACK_COST]


@dataclasses.dataclass
class _Stretch:
    """What each worker needed for a step in one stretch of the run: task to phase to seconds."""

    began: float
    ended: float
    seconds: dict[str, dict[str, float]]
    counts: dict[str, int]
    idle: Sequence[dict[str, float]] = ()
    shares: dict[str, float] = dataclasses.field(default_factory=dict)

    def delay(self, task: str) -> float:
        """Returns how much longer a step took than the others need for an even share."""
        actual = (
            sum(value * (self.shares[one] if phase in _PER_EXAMPLE else 1) for phase, value in phases.items())
            for one, phases in self.seconds.items()
            if one == task or self.shares[task] < 1
        )
        return max(actual) - self.others(task)

    def busy(self, task: str) -> float:
        return sum(self.seconds[task].values())

    def others(self, task: str, phase: str | None = None) -> float:
        others = [*(phases for other, phases in self.seconds.items() if other != task), *self.idle]
        return statistics.median(sum(one.values()) if phase is None else one[phase] for one in others)


def _stretches(run: Run) -> list[_Stretch]:
    fewest = min(len(some) for some in run.windows.values())
    number = min(_MOST_STRETCHES, fewest // 3)
    if number < _FEWEST_STRETCHES:
        return []
    began, length = run.began, (run.ended - run.began) / number
    found = []
    for index in range(number):
        begin, end = began + index * length, began + (index + 1) * length
        records = {task: list(_within(some, begin, end)) for task, some in run.windows.items()}
        if not all(records.values()):
            continue  # Between epochs, or somebody was not there.
        counts = {task: sum(r["count"] for r in some) for task, some in records.items()}
        seconds = {task: _means(run.kind, some) for task, some in records.items()}
        shares = {task: statistics.median(map(share_of, some)) for task, some in records.items()}
        found.append(_Stretch(begin, end, seconds, counts, shares=shares))
    return found


def _within(records: Sequence[Record], begin: float, end: float) -> Iterator[Record]:
    return (record for record in records if begin <= (record["began"] + record["ended"]) / 2 < end)


def _own_step(kind: str, record: Record) -> dict[str, float]:
    """Returns what the mean step of a record took the worker itself.

    A push that is sent while its worker computes the next one keeps that one from nothing, but all others from the
    update: it is the network's too.
    """
    seconds = {
        phase: record["seconds"][phase] / (share_of(record) if phase in _PER_EXAMPLE else 1)
        for phase in OWN_PHASES[kind]
    }
    if "between" in record:
        seconds["between"] = record["between"]
    if kind == "pushes":
        seconds["network"] = seconds.pop("pull") + seconds.pop("push") + record["hidden_seconds"]
    return {phase: value / record["count"] for phase, value in seconds.items()}


def _means(kind: str, records: Sequence[Record]) -> dict[str, float]:
    """Returns the median over the records of the mean step of each: one long pause is no slow worker."""
    steps = [_own_step(kind, record) for record in records]
    return {phase: statistics.median(step[phase] for step in steps) for phase in steps[0]}


def _slow_period(run: Run, task: str, stretches: Sequence[_Stretch]) -> Sequence[_Stretch]:
    """Returns the longest period in which a worker was slow, or nothing."""
    late = [one.busy(task) > LATE * one.others(task) for one in stretches]
    first, last = longest_late(late)
    chosen = stretches[first:last]
    is_long = len(chosen) >= max(_FEWEST_STRETCHES / 2, _SHORTEST * len(stretches))
    is_late = is_long and sum(late[first:last]) >= _LATE_SHARE * len(chosen)
    return chosen if is_late and _differs(run, task, [(chosen[0].began, chosen[-1].ended)]) else []


def _slow_times(run: Run, task: str, stretches: Sequence[_Stretch]) -> Sequence[_Stretch]:
    """Returns the stretches in which a worker was much slower than the others, if these are many."""
    chosen = [one for one in stretches if one.busy(task) > _MUCH_LATER * one.others(task)]
    is_often = len(chosen) >= max(_FEWEST_STRETCHES / 2, _SHORTEST_AT_TIMES * len(stretches))
    return chosen if is_often and _differs(run, task, [(one.began, one.ended) for one in chosen]) else []


def _straggler(run: Run, task: str, stretches: Sequence[_Stretch]) -> Straggler | None:
    period = _slow_period(run, task, stretches)
    chosen = period or _slow_times(run, task, stretches)
    if not chosen:
        return None
    excess = {
        phase: statistics.median(one.seconds[task][phase] - one.others(task, phase) for one in chosen)
        for phase in chosen[0].seconds[task]
    }
    phase = max(excess, key=lambda name: excess[name])
    lost = sum(one.delay(task) * one.counts[task] for one in chosen)
    since, until = chosen[0].began, chosen[-1].ended
    duration = sum(one.ended - one.began for one in stretches if since <= one.began < until)
    if lost < _LEAST_COST * duration:
        return None
    own = statistics.median(one.seconds[task][phase] for one in chosen)
    others = statistics.median(one.others(task, phase) for one in chosen)
    return Straggler(
        task=task,
        phase=phase,
        factor=own / others if others > 0 else float("inf"),
        since=since,
        until=until,
        is_persistent=bool(period) and period[-1] is stretches[-1],
        lost_seconds=lost,
        lost_share=lost / duration,
        is_intermittent=not period,
        share=statistics.median(one.shares[task] for one in chosen),
    )


def _differs(run: Run, task: str, periods: Sequence[tuple[float, float]]) -> bool:
    """Returns whether the records of a worker are longer than those of the others by more than chance makes them."""
    of_task: list[float] = []
    of_others: list[float] = []
    for other, records in run.windows.items():
        values = of_task if other == task else of_others
        for record in (one for period in periods for one in _within(records, *period)):
            values.append(math.log(max(sum(_own_step(run.kind, record).values()), 1e-9)))
    if min(len(of_task), len(of_others)) < 2:
        return False
    # Welch's test, of the logarithms: it is the ratio that matters.
    error = statistics.variance(of_task) / len(of_task) + statistics.variance(of_others) / len(of_others)
    difference = statistics.mean(of_task) - statistics.mean(of_others)
    return difference > _STANDARD_ERRORS * math.sqrt(error)


def longest_late(late: Sequence[bool]) -> tuple[int, int]:
    """Returns begin and end of the part in which True outweighs False most.

    Example:
        >>> longest_late([False, True, False, True, True, True, False, False])
        (3, 6)
    """
    best = current = 0
    begin, found = 0, (0, 0)
    for index, is_late in enumerate(late):
        if current <= 0:
            begin, current = index, 0
        # One stretch in time weighs as much as two late ones: chance makes late ones too.
        current += 1 if is_late else -2
        if current > best:
            best, found = current, (begin, index + 1)
    return found
