"""Summarizes and describes the hosts of a run and their network links."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

from tfdist_ext._src.base.html_page import table
from tfdist_ext._src.cluster.run_records.analysis import host_links
from tfdist_ext._src.cluster.run_records.analysis.host_links import HostLink
from tfdist_ext._src.cluster.run_records.analysis.run import Run

# The terminal shows only the busiest links.
_MOST_LINES = 8
_COLUMNS: dict[str, tuple[str, Callable[[float], str]]] = {
    "sent per step": ("bytes_per_step", host_links.megabytes),
    "rate": ("bytes_per_second", host_links.megabits),
    "busy": ("busy_share", "{:.0%}".format),
}
_NOTE = (
    "<p>What each host sends to the others. <em>rate</em> is measured while large messages are in flight, and "
    "<em>busy</em> is the share of a step that the bytes take at this rate, or without one, are in flight.{}</p>"
)


def summary_of(run: Run) -> list[dict[str, Any]]:
    """Returns the fields of each host's `HostLink`."""
    return [dataclasses.asdict(link) for link in host_links.host_links(run)]


def lines(summary: Mapping[str, Any]) -> list[str]:
    """Returns a line for each of the busiest links; none for one host."""
    hosts = sorted(summary["hosts"], key=lambda one: -(one["busy_share"] or 0.0))[:_MOST_LINES]
    return [
        f"Link of {HostLink(**one)}: {', '.join(map(' '.join, zip(_COLUMNS, _cells(one), strict=True)))}."
        for one in hosts
        if len(hosts) > 1
    ]


def section(summary: Mapping[str, Any]) -> str:
    """Returns the hosts as HTML; nothing for one host."""
    rows = [[one["name"], ", ".join(one["workers"]), *_cells(one)] for one in summary["hosts"]]
    if len(rows) < 2:
        return ""
    note = _NOTE.format(
        " These are the workers that trained together for the most steps." * bool(summary["membership"])
    )
    return f'{note}<div class="wide">{table(("host", "workers", *_COLUMNS), rows, num_text=2)}</div>'


def _cells(host: Mapping[str, Any]) -> list[str]:
    return ["not measured" if host[key] is None else text(host[key]) for key, text in _COLUMNS.values()]
