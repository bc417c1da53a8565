"""Summarizes and describes the dynamic embedding tables of a run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tfdist_ext._src.base.html_page import table
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.recording.windows import Record

_TOTALS = ("admissions", "evictions", "rejections")
# The terminal shows only the fullest tables.
_MOST_LINES = 5


def summary_of(run: Run) -> list[dict[str, Any]]:
    """Returns the latest `DynamicEmbedding.statistics` of each table, summed over the workers that hold its parts."""
    latest: dict[str, dict[int, Record]] = {}
    for record in run.of_kind("table_counted"):
        parts = latest.get(record["table"], {})
        # A restart may have changed the number of workers.
        parts = {part: one for part, one in parts.items() if one["num_parts"] == record["num_parts"]}
        latest[record["table"]] = parts | {record["part"]: record}
    return [
        {"table": name, "missing_parts": next(iter(parts.values()))["num_parts"] - len(parts)}
        | {key: sum(one[key] for one in parts.values()) for key in ("capacity", "occupied", *_TOTALS)}
        for name, parts in latest.items()
    ]


def lines(summary: Mapping[str, Any]) -> list[str]:
    """Returns a line for each of the fullest tables."""
    return [
        f"Table {_name(one)}: {one['occupied']:,} of {one['capacity']:,} rows occupied; "
        + ", ".join(f"{one[key]:,} {key}" for key in _TOTALS)
        + "."
        for one in sorted(summary["tables"], key=_occupancy, reverse=True)[:_MOST_LINES]
    ]


def section(summary: Mapping[str, Any]) -> str:
    """Returns the tables as HTML; nothing if there are none."""
    rows = [
        [_name(one), f"{one['capacity']:,}", f"{_occupancy(one):.1%}", *(f"{one[key]:,}" for key in _TOTALS)]
        for one in summary["tables"]
    ]
    return table(("table", "capacity", "occupied", *_TOTALS), rows, num_text=1) if rows else ""


def _occupancy(one: Mapping[str, Any]) -> float:
    return one["occupied"] / max(1, one["capacity"])


def _name(one: Mapping[str, Any]) -> str:
    missing = f" (without the records of {one['missing_parts']} workers)" if one["missing_parts"] else ""
    return one["table"] + missing
