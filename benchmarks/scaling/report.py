"""Tables and the plot of the scaling benchmark."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Sequence
from typing import Any

from benchmarks.scaling.runs import RUNS
from benchmarks.scaling.workloads import WORKLOADS
from tfdist_ext.transport import topology

HEADER = (
    "| workload | run | examples/s | speed-up | range | efficiency | first step, s | peak MB |\n"
    + "|---" * 8
    + "|"
)
_SERIES = {"synchronous": "#0b5cad", "servers": "#79b4ec", "stock": "#e8923a"}
_PROJECTED_WORKERS = (8, 32, 256)
_BYTES_PER_SECOND, _LATENCY_SECONDS = 10e9 / 8, 100e-6


def line(row: dict[str, Any]) -> str:
    """Returns one line of the table. Speed-up is over plain Keras, and efficiency is that per core."""
    return (
        f"| {WORKLOADS[row['workload']].title} | {RUNS[row['kind']].title} | {row['examples_per_second']:,.0f} "
        f"| {row['speedup']:.2f} | {min(row['speedups']):.2f}-{max(row['speedups']):.2f} "
        f"| {row['speedup'] / row['cores']:.0%} | {row['first_step_seconds']:.1f} | {row['peak_megabytes']:,.0f} |"
    )


def projected_speedup(row: dict[str, Any], num_workers: int) -> float:
    """Adds the traffic that `benchmarks.many_workers` counts, without overlap, to the measured step of two workers."""
    transfer = row["bytes"] * 2 * (num_workers - 1) / num_workers / _BYTES_PER_SECOND
    growth = 2 * math.ceil(math.log2(num_workers)) if topology.is_large(num_workers) else num_workers - 1
    latency = row["messages"] * growth * _LATENCY_SECONDS
    return row["speedup"] * num_workers / 2 * row["seconds"] / (row["seconds"] + transfer + latency)


def projection(rows: Sequence[dict[str, Any]]) -> str:
    """Returns the projected speed-ups of the workloads whose only shared cost is a dense all-reduce."""
    lines = [
        "| projection | MB per step | messages per step |"
        + "".join(f" {n} workers |" for n in _PROJECTED_WORKERS),
        "|---" * (3 + len(_PROJECTED_WORKERS)) + "|",
    ]
    for row in rows:
        if row["kind"] == "synchronous" and row["workload"] in ("conv", "mlp"):
            cells = "".join(f" {projected_speedup(row, n):.1f} |" for n in _PROJECTED_WORKERS)
            lines.append(
                f"| {WORKLOADS[row['workload']].title} | {row['bytes'] / 1e6:.1f} | {row['messages']:.0f} |{cells}"
            )
    return "\n".join(lines)


def plot(rows: Sequence[dict[str, Any]], path: str) -> None:
    """Draws the speed-up of two workers over plain Keras, with the range of the rounds.

    Ranking workloads are omitted: there plain Keras copies whole tables, so the ratio does not measure scaling.
    """
    from matplotlib.figure import Figure

    rows = [row for row in rows if not WORKLOADS[row["workload"]].table_rows]
    names = list(dict.fromkeys(row["workload"] for row in rows))
    figure = Figure(figsize=(10, 4), layout="constrained")
    axes = figure.subplots()
    for index, (kind, color) in enumerate(_SERIES.items()):
        series = [row for row in rows if row["kind"] == kind]
        places = [names.index(row["workload"]) + 0.26 * (index - 1) for row in series]
        bars = axes.bar(places, [row["speedup"] for row in series], 0.24, color=color, label=RUNS[kind].title)
        for bar, place, row in zip(bars, places, series, strict=True):
            low, high = min(row["speedups"]), max(row["speedups"])
            axes.plot([place, place], [low, high], color="#222222", linewidth=1, marker="_")
            ink = "white" if kind == "synchronous" else "black"
            axes.text(place, 0.05, f"{bar.get_height():.1f}", color=ink, ha="center")
    axes.axhline(2, color="#666666", linestyle="--", linewidth=1, zorder=0, label="Linear scaling")
    axes.axhline(1, color="#cccccc", linewidth=1, zorder=0)
    axes.set_xticks(range(len(names)), [textwrap.fill(WORKLOADS[name].title, 14) for name in names])
    axes.set_xlabel("Bars: medians. Whiskers: lowest and highest round.")
    axes.set_ylabel("Throughput of 2 workers / Keras on 1 core")
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside upper center", ncols=4, frameon=False)
    figure.savefig(path, dpi=100)
