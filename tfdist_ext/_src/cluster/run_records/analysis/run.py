"""Combines the records of all processes of a run."""

from __future__ import annotations

import bisect
import collections
import dataclasses
from collections.abc import Iterable, Sequence
from typing import Any

from tfdist_ext._src.cluster.run_records.analysis import clocks, merging
from tfdist_ext._src.cluster.run_records.recording.windows import Record

# What a worker does itself, in the order of a step. In the others it waits for somebody, or somebody else works.
OWN_PHASES = {"steps": ("input", "compute", "apply"), "pushes": ("input", "pull", "compute", "push")}


@dataclasses.dataclass
class Run:
    """The records of a run, grouped by kind.

    Attributes:
        kind: "steps" for synchronous training, "pushes" for parameter servers.
        windows: Timing records by task, in chronological order and on a common clock.
        about: The fields of the `strategy_made` event.
        processes: One record per recording process.
        others: All other records by kind, in chronological order.
        clocks: Task to `clocks.Offset`.
        is_elastic: Whether synchronous workers could leave and join, so that any of them may have missed steps.
    """

    kind: str
    windows: dict[str, list[Record]]
    about: dict[str, Any]
    processes: list[Record]
    others: dict[str, list[Record]]
    clocks: dict[str, clocks.Offset]
    is_elastic: bool = False

    @classmethod
    def of(cls, records: Iterable[Record]) -> Run:
        """Groups and sorts records.

        Args:
            records: The records of all processes.
        """
        by_kind: dict[str, list[Record]] = collections.defaultdict(list)
        for record in records:
            by_kind[record["kind"]].append(record)
        kind = "pushes" if by_kind["pushes"] else "steps"
        offsets = clocks.offsets(by_kind["link_timed"])
        windows: dict[str, list[Record]] = collections.defaultdict(list)
        for record in by_kind.pop(kind, []):
            offset = offsets.get(record["task"], clocks.NONE).seconds
            windows[record["task"]].append(_shifted(record, -offset))
        by_kind.pop("steps", None)
        made = by_kind.pop("strategy_made", [])
        return cls(
            kind=kind,
            windows={task: sorted(windows[task], key=lambda r: r["began"]) for task in sorted(windows)},
            about=made[0] if made else {},
            processes=by_kind.pop("process", []),
            others={name: sorted(some, key=lambda r: r.get("at", 0.0)) for name, some in by_kind.items()},
            clocks=offsets,
            is_elastic=kind == "steps" and "membership_changed" in by_kind,
        )

    @property
    def began(self) -> float:
        """Unix seconds of the first step; 0 where there is none."""
        return min((some[0]["began"] for some in self.windows.values()), default=0.0)

    @property
    def ended(self) -> float:
        """Unix seconds of the end of the last step."""
        return max((max(r["ended"] for r in some) for some in self.windows.values()), default=0.0)

    @property
    def rows(self) -> int:
        """Number of examples that contributed to updates."""
        if self.kind == "pushes":
            return sum(record["rows"] for some in self.windows.values() for record in some)
        if self.is_elastic:
            return sum(
                record["rows"] for fit in fits_of(self) for record in merging.each_step_once(fit.windows)
            )
        # Workers tell the rows of the whole batch.
        return max((sum(record["rows"] for record in some) for some in self.windows.values()), default=0)

    @property
    def num_updates(self) -> int:
        """Number of updates, summed over all `fit` calls."""
        total = 0
        for fit in fits_of(self):
            records = [record for some in fit.windows.values() for record in some]
            if records:
                total += max(r["last"] for r in records) - min(r["first"] for r in records) + 1
        return total

    def of_kind(self, *names: str) -> Sequence[Record]:
        """Returns the other records of the given kinds, in chronological order."""
        found = [record for name in names for record in self.others.get(name, [])]
        return sorted(found, key=lambda record: record.get("at", 0.0))


def epochs_of(run: Run) -> list[Record]:
    """Returns the `epoch_ended` records of the first task; all tasks report the same epochs.

    In an elastic run, each epoch comes from the first worker that reported it.
    """
    if run.is_elastic:
        reports = _on_common_clock(run, "epoch_ended", "by")
        return [some[0] for some in merging.occurrences(reports, lambda record: record["epoch"], "by")]
    records = run.of_kind("epoch_ended")
    first = min((str(record["by"]) for record in records), default="")
    offset = run.clocks.get(first, clocks.NONE).seconds
    return [{**record, "at": record["at"] - offset} for record in records if str(record["by"]) == first]


def membership_changes(run: Run) -> list[Record]:
    """Returns one `membership_changed` record for each change; the leader's, if it was written."""
    reports = _on_common_clock(run, "membership_changed", "task")
    changes = merging.occurrences(reports, lambda one: (one["generation"], tuple(one["members"])), "task")
    return [next((one for one in some if one["task"] == one["leader"]), some[0]) for some in changes]


def _on_common_clock(run: Run, kind: str, by: str) -> list[Record]:
    records = [
        {**record, "at": record["at"] - run.clocks.get(record[by], clocks.NONE).seconds}
        for record in run.of_kind(kind)
    ]
    return sorted(records, key=lambda record: record["at"])


def fits_of(run: Run) -> list[Run]:
    """Splits a run into its `fit` calls, each with only its own windows and epochs.

    A new call begins where the epoch number does not increase. One that continues the numbering, after a restore or
    with `initial_epoch`, belongs to the call before it.
    """
    epochs: list[list[Record]] = [[]]
    for record in epochs_of(run):
        if epochs[-1] and record["epoch"] <= epochs[-1][-1]["epoch"]:
            epochs.append([])
        epochs[-1].append(record)
    ends = [some[-1]["at"] for some in epochs[:-1]]
    fits = [dataclasses.replace(run, windows={}, others={"epoch_ended": some}, clocks={}) for some in epochs]
    for task, records in run.windows.items():
        for record in records:
            # Not by its start: a worker may enter the next call before the first task has left this one.
            fit = fits[bisect.bisect_left(ends, (record["began"] + record["ended"]) / 2)]
            fit.windows.setdefault(task, []).append(record)
    return fits


def startup_seconds(record: Record) -> float:
    """Returns the time spent tracing and optimizing the graph directly before a window."""
    return float(record.get("startup_seconds", 0.0))


def training_seconds(run: Run) -> float:
    """Returns the duration of a run without start-up, long pauses and the time between `fit` calls."""
    if run.is_elastic:
        return sum(busy_seconds(merging.each_step_once(fit.windows)) for fit in fits_of(run))
    return sum(max(map(busy_seconds, fit.windows.values()), default=0.0) for fit in fits_of(run))


def busy_seconds(records: Sequence[Record]) -> float:
    """Returns a worker's training time, without start-up and long pauses such as validation.

    Example:
        >>> busy_seconds([{"began": b, "ended": b + 1.0} for b in (0.0, 1.5, 100.0)])
        3.5
    """
    lengths = sorted(record["ended"] - record["began"] for record in records)
    longest = 10 * lengths[len(lengths) // 2] if lengths else 0.0
    gaps = [
        max(0.0, b["began"] - startup_seconds(b) - a["ended"])
        for a, b in zip(records, records[1:], strict=False)
    ]
    if len(gaps) >= 10:  # A pause after most steps is a slow callback, and part of training.
        longest = max(longest, 2 * sorted(gaps)[len(gaps) // 4])
    return sum(lengths) + sum(gap for gap in gaps if gap <= longest)


def _shifted(record: Record, seconds: float) -> Record:
    if not seconds:
        return record
    sample = record["sample"]
    moved = {name: sample[name] + seconds for name in ("began", "ended")}
    return {
        **record,
        "began": record["began"] + seconds,
        "ended": record["ended"] + seconds,
        "sample": {**sample, **moved},
    }
