"""Summarizes and describes the membership changes and evictions of a run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tfdist_ext._src.base.html_page import table
from tfdist_ext._src.cluster.run_records.analysis.run import Run, membership_changes
from tfdist_ext._src.tools.diagnostics.report import charts

# The terminal shows only the latest entries.
_MOST_LINES = 20


def summary_of(run: Run) -> dict[str, list[dict[str, Any]]]:
    """Returns the `membership` and `evictions` entries of a summary, with times relative to the first step."""
    changed = ("generation", "members", "leader", "lost", "joined", "spares", "step", "seconds")
    evicted = ("task", "slowdown", "phase", "replacement")

    def entry(record: Mapping[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
        return {"at": record["at"] - run.began if run.windows else 0.0} | {
            name: record[name] for name in names
        }

    return {
        "membership": [entry(record, changed) for record in membership_changes(run)],
        "evictions": [entry(record, evicted) for record in run.of_kind("worker_evicted")],
    }


def lines(summary: Mapping[str, Any]) -> list[str]:
    """Returns a line for each change and eviction, in chronological order."""
    entries = _entries(summary)
    shown = [f"At {at:.1f} s: {description}" for at, description in entries[-_MOST_LINES:]]
    omitted = len(entries) - len(shown)
    return [f"{omitted} earlier membership changes are in the report.", *shown] if omitted else shown


def section(summary: Mapping[str, Any]) -> str:
    """Returns the number of workers over time and the list of changes as HTML; nothing if there are none."""
    rows = [[f"{at:.1f} s", description] for at, description in _entries(summary)]
    if not rows:
        return ""
    counts = [(max(0.0, one["at"]), len(one["members"])) for one in summary["membership"]]
    y = charts.Axis("workers", 0, max((count for _, count in counts), default=0), is_integer=True)
    chart = charts.levels(counts, summary["seconds"], y) if counts else ""
    return chart + table(("time", "change"), rows, num_text=2)


def _entries(summary: Mapping[str, Any]) -> list[tuple[float, str]]:
    entries = [(one["at"], _change(one, index)) for index, one in enumerate(summary["membership"])]
    entries += [(one["at"], _eviction(one)) for one in summary["evictions"]]
    return [(max(0.0, at), description) for at, description in sorted(entries, key=lambda entry: entry[0])]


def _change(change: Mapping[str, Any], index: int) -> str:
    count = len(change["members"])
    step = "" if change["step"] is None else f" from step {change['step']:,}"
    parts = [f"{count} worker{'s' if count != 1 else ''}{step}, led by {change['leader']}"]
    parts += [f"{name}: {', '.join(change[name])}" for name in ("lost", "joined", "spares") if change[name]]
    if index or change["lost"]:
        parts.append(f"training paused for {change['seconds']:.2f} s")
    return "; ".join(parts) + "."


def _eviction(eviction: Mapping[str, Any]) -> str:
    replacement = (
        f"{eviction['replacement']} replaced it" if eviction["replacement"] else "there was no spare"
    )
    return (
        f"{eviction['task']} was evicted for taking {eviction['slowdown']:.1f} times as long per batch, mostly in "
        f"{eviction['phase']}; {replacement}."
    )
