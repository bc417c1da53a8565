"""Summarizes and describes how synchronous workers divided their batches."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from tfdist_ext._src.base.html_page import text
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.recording.windows import Record, share_of
from tfdist_ext._src.tools.diagnostics.report import charts

# Only the workers with the smallest shares are described, and only so many changes of each are plotted.
_MOST_WORKERS, _MOST_POINTS = 8, 500
# A share below this fraction of an even one is worth a line.
_SMALL = 0.9


def summary_of(run: Run) -> dict[str, Any]:
    """Returns the workers whose shares were ever uneven, smallest first, and the reasons for even shares."""
    workers = [_worker(task, records, run.began) for task, records in run.windows.items()]
    uneven = [one for one in workers if any(share != 1 for _, share in one["changes"])]
    return {
        "workers": sorted(uneven, key=lambda one: one["smallest"]),
        "why_even": sorted({record["reason"] for record in run.of_kind("shares_kept_even")}),
    }


def _worker(task: str, records: Sequence[Record], began: float) -> dict[str, Any]:
    changes: list[tuple[float, float]] = []
    for record in records:
        if not changes or share_of(record) != changes[-1][1]:
            changes.append((record["began"] - began, share_of(record)))
    num_small = sum(record["count"] for record in records if share_of(record) < _SMALL)
    return {
        "task": task,
        "changes": changes,
        "smallest": min(share for _, share in changes),
        "small_fraction": num_small / sum(record["count"] for record in records),
    }


def lines(summary: Mapping[str, Any]) -> list[str]:
    """Returns a line for each worker that had a small share, and for each reason for even ones."""
    small = [one for one in summary["shares"]["workers"] if one["small_fraction"]]
    return [
        *(
            f"{one['task']} had a smaller share in {one['small_fraction']:.0%} of its steps, down to "
            f"{one['smallest']:.0%} of an even one."
            for one in small[:_MOST_WORKERS]
        ),
        *(f"The workers had even shares, because {reason}." for reason in summary["shares"]["why_even"]),
    ]


def section(summary: Mapping[str, Any]) -> str:
    """Returns the shares over time as HTML; nothing if there is nothing to say."""
    workers = summary["shares"]["workers"]
    largest = max((share for one in workers for _, share in one["changes"]), default=1.0)
    y = charts.Axis("% of even", 0.0, 100 * largest)
    plots = [
        f"<h3>{text(one['task'])}</h3>"
        + charts.levels([(at, 100 * share) for at, share in _thinned(one["changes"])], summary["seconds"], y)
        for one in workers[:_MOST_WORKERS]
    ]
    return "".join([*(f"<p>{text(line)}</p>" for line in lines(summary)), *plots])


def _thinned(changes: Sequence[tuple[float, float]]) -> Sequence[tuple[float, float]]:
    return changes[:: -(-len(changes) // _MOST_POINTS)]
