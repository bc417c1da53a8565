"""Tables and the plot of the scaling benchmark."""

from __future__ import annotations

import math
import statistics
import textwrap
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from benchmarks.scaling.runs import RUNS
from benchmarks.scaling.workloads import TABLE_RUNS, WORKLOADS
from tfdist_ext._src.collectives.transport import topology

HEADER = (
    "| workload | run | examples/s | speed-up | range | efficiency | first step, s | peak MB |\n"
    + "|---" * 8
    + "|"
)
_ALTERNATIVES = ("both", "limit", "unmatched", "ddp", "torchrec")
_SERIES = {"both": "#b5b5b5", "synchronous": "#0b5cad", "mpi": "#79b4ec", "ddp": "#e8923a"}
_RANKING_SERIES = {"collection": "#0b5cad", "torchrec": "#e8923a"}
_PROJECTED_WORKERS = (32, 256)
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


def comparison(rows: Sequence[dict[str, Any]]) -> str:
    """Returns the throughput of our synchronous runs relative to each alternative."""
    rates = {(row["workload"], row["kind"]): row["examples_per_second"] for row in rows}
    lines = [
        "| workload | run |" + "".join(f" over {RUNS[kind].title} |" for kind in _ALTERNATIVES),
        "|---" * (2 + len(_ALTERNATIVES)) + "|",
    ]
    for (name, kind), rate in rates.items():
        if kind in ("synchronous", "mpi", *TABLE_RUNS):
            others = (rates.get((name, other)) for other in _ALTERNATIVES)
            cells = "".join(" |" if other is None else f" {rate / other:.2f} |" for other in others)
            lines.append(f"| {WORKLOADS[name].title} | {RUNS[kind].title} |{cells}")
    return "\n".join(lines)


def plot(rows: Sequence[dict[str, Any]], path: str) -> None:
    """Draws the throughput on two cores, with the range of the rounds.

    Ranking has its own panel: there plain Keras copies whole tables, so a ratio to it does not measure scaling.
    """
    from matplotlib.figure import Figure

    dense = [row for row in rows if not WORKLOADS[row["workload"]].table_rows]
    ranking = [
        row for row in rows if WORKLOADS[row["workload"]].table_rows and row["kind"] in _RANKING_SERIES
    ]
    figure = Figure(figsize=(11, 4), layout="constrained")
    if ranking:
        left, right = figure.subplots(1, 2, width_ratios=(3, 1))
        _bars(right, ranking, _RANKING_SERIES, lambda row: [rate / 1000 for rate in row["rates"]])
        right.set_ylabel("Thousands of examples per second")
    else:
        left = figure.subplots()
    limits = {row["workload"]: 2 * row["examples_per_second"] for row in dense if row["kind"] == "plain"}
    limits |= {row["workload"]: row["examples_per_second"] for row in dense if row["kind"] == "limit"}
    left.axhline(1, color="#666666", linestyle="--", linewidth=1, zorder=0, label="No communication")
    _bars(left, dense, _SERIES, lambda row: [rate / limits[row["workload"]] for rate in row["rates"]])
    left.set_ylabel("Throughput / two Keras runs on one core each")
    left.set_xlabel("Bars: medians. Whiskers: lowest and highest round.")
    figure.savefig(path, dpi=100)


def _bars(
    axes: Any,
    rows: Sequence[dict[str, Any]],
    colors: Mapping[str, str],
    values_of: Callable[[dict[str, Any]], list[float]],
) -> None:
    names, width = list(dict.fromkeys(row["workload"] for row in rows)), 0.8 / len(colors)
    for index, (kind, color) in enumerate(colors.items()):
        for number, row in enumerate(row for row in rows if row["kind"] == kind):
            place, values = names.index(row["workload"]) + width * (index + 0.5) - 0.4, values_of(row)
            label = None if number else RUNS[kind].title
            axes.bar(place, statistics.median(values), 0.92 * width, color=color, label=label)
            axes.plot([place, place], [min(values), max(values)], color="#222222", linewidth=1, marker="_")
    axes.set_xticks(range(len(names)), [textwrap.fill(WORKLOADS[name].title, 14) for name in names])
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="lower center", bbox_to_anchor=(0.5, 1), ncols=len(colors) - 1, frameon=False)
