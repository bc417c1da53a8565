"""Summarizes a run as plain data for the HTML report and `report.json`."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tfdist_ext._src.cluster.run_records.analysis.advice import advice
from tfdist_ext._src.cluster.run_records.analysis.costs import cost_of
from tfdist_ext._src.cluster.run_records.analysis.run import (
    Run,
    epochs_of,
    fits_of,
    startup_seconds,
    training_seconds,
)
from tfdist_ext._src.cluster.run_records.analysis.scaling import OneDevice, rows_per_second, scaling_of
from tfdist_ext._src.cluster.run_records.analysis.split import split_of
from tfdist_ext._src.cluster.run_records.analysis.stragglers import stragglers
from tfdist_ext._src.cluster.run_records.recording.windows import Record
from tfdist_ext._src.tools.diagnostics.report import hosts, membership, shares, tables

_MOST_POINTS = 200
FAILURES = (
    "worker_lost", "worker_overdue", "worker_returned", "checkpoint_failed", "checkpoint_not_stored",
    "checkpoint_passed_over",
)  # fmt: skip


def summary_of(
    run: Run, one_device: OneDevice | None = None, prices: Mapping[str, float] | None = None
) -> dict[str, Any]:
    """Summarizes a run.

    Args:
        run: The run.
        one_device: How fast the same program is on one device, or None.
        prices: See `costs.cost_of`.

    Returns:
        A JSON-serializable dictionary.

    Raises:
        ValueError: `prices` lacks a job of the run.
    """
    split, slow = split_of(run.kind, run.windows), stragglers(run)
    scaling = None if one_device is None else scaling_of(run, one_device)
    fits = fits_of(run)
    return {
        "about": run.about,
        "kind": run.kind,
        "processes": run.processes,
        "clocks": {
            task: {"seconds": offset.seconds, "error": offset.error} for task, offset in run.clocks.items()
        },
        "began": run.began,
        "seconds": run.ended - run.began,
        **_totals(run),
        "fits": [_totals(fit) for fit in fits],
        "startups": {task: _startups(run, task) for task in run.windows},
        "over_time": {
            task: [point for fit in fits for point in _over_time(run, fit, task)] for task in run.windows
        },
        "stragglers": [dataclasses.asdict(one) for one in slow],
        "advice": [dataclasses.asdict(one) for one in advice(run, split, slow)],
        "ages": _ages(run),
        "dropped": _dropped(run),
        "scaling": None if scaling is None else dataclasses.asdict(scaling),
        "cost": None if prices is None else dataclasses.asdict(cost_of(run, prices)),
        "epochs": [
            {"fit": index, "epoch": record["epoch"], "at": record["at"] - run.began, "logs": record["logs"]}
            for index, fit in enumerate(fits)
            for record in epochs_of(fit)
        ],
        "checkpoints": [
            {name: r.get(name) for name in ("step", "seconds", "num_bytes")} | {"at": r["at"] - run.began}
            for r in run.of_kind("checkpoint_committed")
        ],
        "failures": [
            {
                "what": r["kind"],
                "at": r["at"] - run.began,
                "task": r.get("task") or r.get("by") or "",
                "reason": r.get("reason", ""),
            }
            for r in run.of_kind(*FAILURES)
        ],
        **membership.summary_of(run),
        "shares": shares.summary_of(run),
        "hosts": hosts.summary_of(run),
        "tables": tables.summary_of(run),
        "warnings": [r["text"] for r in run.of_kind("epoch_covers_more", "rows_overlap")],
        "not_written": max((r["not_written"] for r in run.others.get("ended", [])), default=0),
    }


def _totals(run: Run) -> dict[str, Any]:
    """Returns the figures of a run, or of one of its `fit` calls."""
    split = split_of(run.kind, run.windows)
    return {
        "updates": run.num_updates,
        "rows": run.rows,
        "training_seconds": training_seconds(run),
        "startup_seconds": max(
            (sum(map(startup_seconds, some)) for some in run.windows.values()), default=0.0
        ),
        "rows_per_second": rows_per_second(run),
        "split": {task: dataclasses.asdict(one) for task, one in split.tasks.items()},
    }


def _startups(run: Run, task: str) -> list[dict[str, float]]:
    return [
        {"began": record["began"] - seconds - run.began, "ended": record["began"] - run.began}
        for record in run.windows[task]
        if (seconds := startup_seconds(record))
    ]


def _over_time(run: Run, fit: Run, task: str) -> list[dict[str, Any]]:
    """Returns a worker's mean step during one `fit` call, at a resolution of `_MOST_POINTS` for the whole run."""
    records = fit.windows.get(task, [])
    width = -(-len(run.windows[task]) // _MOST_POINTS)
    points = []
    for some in _groups(records, width, run.is_elastic):
        count = sum(record["count"] for record in some)
        seconds = {phase: sum(r["seconds"][phase] for r in some) / count for phase in some[0]["seconds"]}
        began, ended = some[0]["began"] - run.began, some[-1]["ended"] - run.began
        points.append({"began": began, "ended": ended, "seconds": seconds})
    return points


def _groups(records: Sequence[Record], size: int, splits_at_gaps: bool) -> Iterator[list[Record]]:
    """Yields consecutive records in groups of up to `size`, optionally never across steps that the worker missed."""
    group: list[Record] = []
    for record in records:
        if len(group) == size or (splits_at_gaps and group and record["first"] != group[-1]["last"] + 1):
            yield group
            group = []
        group.append(record)
    if group:
        yield group


def _ages(run: Run) -> dict[str, int]:
    ages: collections.Counter[int] = collections.Counter()
    for records in run.windows.values():
        for record in records:
            ages.update({int(age): number for age, number in record.get("ages", {}).items()})
    return {str(age): ages[age] for age in sorted(ages)}


def _dropped(run: Run) -> list[dict[str, Any]]:
    """Returns pushes, rows and seconds of workers that were for nothing, by worker and reason."""
    found: dict[tuple[str, str], dict[str, Any]] = {}
    for record in run.others.get("dropped", []):
        key = record["task"], record["reason"]
        entry = found.setdefault(
            key, {"task": key[0], "reason": key[1], "pushes": 0, "rows": 0, "seconds": 0.0, "read_again": 0}
        )
        entry["pushes"] += 1
        entry["rows"] += record["rows"]
        entry["seconds"] += record["seconds"]
        entry["read_again"] += record["requeued"]
    return list(found.values())
