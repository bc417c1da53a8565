"""Draws a comparison of update policies."""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from tfdist_ext._src.tools.diagnostics.policies.run import PolicyRun

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# Okabe and Ito's palette, which color-blind readers can distinguish, and three darker colors.
_COLORS = "#0072B2 #E69F00 #009E73 #D55E00 #CC79A7 #56B4E9 #004D38 #6A3D9A #8C6D31 #000000".split()
_ONE_DEVICE = "#888888"


def draw(runs: Mapping[str, Sequence[PolicyRun]], target: float | None) -> Figure:
    """Returns the figure for the runs of each policy. The lower panels show the first seed."""
    try:
        from matplotlib import pyplot
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(
            "`plot` needs Matplotlib: `pip install matplotlib`.", name=error.name
        ) from None
    distributed = [seeds[0] for seeds in runs.values() if seeds[0].statistics is not None]
    colors = dict(zip((run.label for run in distributed), itertools.cycle(_COLORS)))
    num_lines = [_wrapped(label).count("\n") + 1 for label in runs]
    heights = [max(3.8, 1 + 0.22 * sum(num_lines))]
    heights += [1.2 + 0.2 * max(2, *num_lines) * len(distributed)] if distributed else []
    # Through pyplot, so that a notebook sets up its display of figures. Closing it avoids displaying it twice.
    figure = pyplot.figure(figsize=(11, sum(heights) + 0.5), layout="constrained")
    pyplot.close(figure)
    rows = figure.subfigures(len(heights), 1, height_ratios=heights, squeeze=False)[:, 0]
    by_time, by_steps = rows[0].subplots(1, 2, sharey=True)
    for label, seeds in runs.items():
        for run in seeds:
            _draw_curve(by_time, by_steps, run, colors.get(label, _ONE_DEVICE), is_first=run is seeds[0])
    if any(run.straggler_seconds for run in distributed):
        by_time.plot([], [], "o", color="black", label="last worker becomes slow")
    by_time.set(title="Loss against time", xlabel="seconds of training", ylabel="loss")
    by_steps.set(title="Loss against steps", xlabel="updates")
    if target is not None:
        for axes in (by_time, by_steps):
            axes.axhline(target, color="black", linewidth=0.8, linestyle="--", label=f"target {target:.4g}")
    _scale_losses(by_time, [run for seeds in runs.values() for run in seeds])
    handles, labels = by_time.get_legend_handles_labels()
    rows[0].legend(handles, list(map(_wrapped, labels)), loc="outside right center", frameon=False)
    if distributed:
        staleness, examples = rows[1].subplots(1, 2, sharey=True)
        _draw_staleness(staleness, distributed, colors)
        _draw_examples(examples, distributed)
    for axes in figure.axes:
        axes.spines[["top", "right"]].set_visible(False)
    return figure


def _wrapped(label: str) -> str:
    return textwrap.fill(str(label), 36)


def _scale_losses(axes: Axes, runs: Sequence[PolicyRun]) -> None:
    """Keeps the ends of the curves apart, even beside a run that diverged."""
    losses = [point.loss for run in runs for point in run.curve if np.isfinite(point.loss)]
    if losses and 0 < 10 * min(losses) < max(losses):
        axes.set_yscale("log")
        start = min((run.curve[0].loss for run in runs if np.isfinite(run.curve[0].loss)), default=np.inf)
        axes.set_ylim(min(losses) / 1.2, 1.2 * min(max(losses), 10 * start))


def _draw_curve(by_time: Axes, by_steps: Axes, run: PolicyRun, color: str, *, is_first: bool) -> None:
    seconds, steps, _, losses = zip(*run.curve, strict=True)
    for axes, x in ((by_time, seconds), (by_steps, steps)):
        axes.plot(
            x, losses, color=color, linewidth=1.8 if is_first else 0.6, label=run.label if is_first else None
        )
        axes.grid(True, alpha=0.3)
        if is_first and run.straggler_seconds:
            axes.plot(*(np.interp(run.straggler_seconds, seconds, y) for y in (x, losses)), "o", color=color)


def _draw_staleness(axes: Axes, runs: Sequence[PolicyRun], colors: Mapping[str, str]) -> None:
    for row, run in enumerate(runs):
        counts = np.array(list(run.staleness.values()))
        areas = 8 + 330 * counts / counts.sum()
        axes.scatter(
            list(run.staleness), [row] * len(counts), areas, colors[run.label], alpha=0.7, linewidths=0
        )
    axes.set_yticks(range(len(runs)), [_wrapped(run.label) for run in runs])
    axes.set_ylim(len(runs) - 0.4, -0.6)
    axes.locator_params(axis="x", integer=True, min_n_ticks=1)
    axes.grid(True, axis="x", alpha=0.3)
    axes.set(title="Staleness", xlabel="updates between pull and apply (area: share of pushes)")


def _draw_examples(axes: Axes, runs: Sequence[PolicyRun]) -> None:
    """Counts examples, because the pushes of a divided batch differ in size."""
    statistics = [run.statistics for run in runs if run.statistics is not None]
    last = np.array([one["workers"][max(one["workers"])]["rows_applied"] for one in statistics])
    applied, dropped = (
        np.array([one["total"][name] for one in statistics]) for name in ("rows_applied", "rows_dropped")
    )
    rows = range(len(runs))
    axes.barh(rows, applied - last, 0.6, color="#C8C8C8", label="other workers")
    axes.barh(rows, last, 0.6, left=applied - last, color="#555555", label="last worker")
    axes.barh(
        rows,
        np.where(dropped, dropped, np.nan),
        0.6,
        left=applied,
        color="white",
        edgecolor="#B00020",
        hatch="///",
        label="dropped",
    )
    axes.set(title="Applied and dropped examples", xlabel="examples")
    axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
