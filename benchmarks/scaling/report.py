"""Tables and the plot of the scaling benchmark."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from typing import Any

from benchmarks.scaling.workloads import WORKLOADS

TITLES = {
    "plain": "Keras, 1 core",
    "synchronous": "tfdist_ext, synchronous",
    "sharded": "tfdist_ext, sharded over workers",
    "servers": "tfdist_ext, parameter servers",
    "stock": "Stock TensorFlow",
    "torch": "PyTorch, 1 core",
    "ddp": "PyTorch DDP",
    "torchrec": "TorchRec",
    "limit": "2 independent Keras runs",
}
HEADER = (
    "| workload | run | examples/s | speed-up | range | efficiency | first step, s | peak MB |\n"
    + "|---" * 8
    + "|"
)
_PROJECTED_WORKERS = (8, 32, 256)
_BYTES_PER_SECOND, _LATENCY_SECONDS = 10e9 / 8, 100e-6


def line(row: dict[str, Any]) -> str:
    """Returns one line of the table. Speed-up is over plain Keras, and efficiency is that per core."""
    return (
        f"| {WORKLOADS[row['workload']].title} | {TITLES[row['kind']]} | {row['examples_per_second']:,.0f} "
        f"| {row['speedup']:.2f} | {min(row['speedups']):.2f}-{max(row['speedups']):.2f} "
        f"| {row['speedup'] / row['cores']:.0%} | {row['first_step_seconds']:.1f} | {row['peak_megabytes']:,.0f} |"
    )


def projected_speedup(row: dict[str, Any], num_workers: int) -> float:
    """Adds the cost of a ring on a network, without overlap, to the measured step of two workers."""
    transfer = row["bytes"] * 2 * (num_workers - 1) / num_workers / _BYTES_PER_SECOND
    latency = row["messages"] * (num_workers - 1) * _LATENCY_SECONDS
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
    """Draws the runs on two cores: their speed-up, or for ranking their throughput."""
    from matplotlib.figure import Figure

    colors = {
        "synchronous": "#0b5cad",
        "sharded": "#1a9988",
        "servers": "#79b4ec",
        "stock": "#e8923a",
        "ddp": "#8c62aa",
        "torchrec": "#d4a5d9",
        "limit": "#c4c4c4",
    }
    panels: dict[bool, dict[str, list[dict[str, Any]]]] = {}
    for row in rows:
        workload = WORKLOADS[row["workload"]]
        group = panels.setdefault(bool(workload.table_rows), {}).setdefault(workload.title, [])
        group += [row] if row["kind"] in colors else []
    figure, legend = Figure(figsize=(12, 4), layout="constrained"), {}
    (grid,) = figure.subplots(1, len(panels), squeeze=False, width_ratios=list(map(len, panels.values())))
    for axes, (is_ranking, groups) in zip(grid, panels.items(), strict=True):
        for center, group in enumerate(groups.values()):
            for index, row in enumerate(group):
                height = row["examples_per_second"] / 1000 if is_ranking else row["speedup"]
                bar = axes.bar(
                    center + 0.18 * (index - (len(group) - 1) / 2), height, 0.17, color=colors[row["kind"]]
                )
                axes.bar_label(bar, fmt="%.0f" if is_ranking else "%.1f", fontsize=8)
                legend[TITLES[row["kind"]]] = bar
        axes.set_xticks(range(len(groups)), [textwrap.fill(title, 14) for title in groups])
        axes.set_ylabel(
            "Thousand examples per second" if is_ranking else "Throughput of 2 workers / plain Keras"
        )
        axes.spines[["top", "right"]].set_visible(False)
    figure.legend(list(legend.values()), list(legend), loc="outside upper center", ncols=4, frameon=False)
    figure.savefig(path, dpi=100)
