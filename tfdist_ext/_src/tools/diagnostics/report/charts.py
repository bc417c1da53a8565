"""Draws charts as inline SVG that stretches with the page. Labels are HTML, so they keep their size."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any

from tfdist_ext._src.base.html_page import text

# One colour for a phase wherever it appears, told apart also by those who see red and green alike (Okabe and Ito,
# 2008). Where a worker waits it is grey.
COLOURS = {
    "input": "#e69f00",
    "pull": "#56b4e9",
    "compute": "#0072b2",
    "communication": "#cc79a7",
    "push": "#cc79a7",
    "apply": "#009e73",
    "queue": "#f0e442",
    "held": "#d55e00",
    "wait": "#9aa0a6",
    "other": "#5f6368",
    "between": "#bdc1c6",
    "start-up": "#8c6bb155",
    "loss": "#0072b2",
    "val_loss": "#d55e00",
}
STYLE = """
.chart { display: block; width: 100%; }
.legend { display: flex; flex-wrap: wrap; gap: .2rem 1rem; padding: 0; list-style: none; }
.legend i { display: inline-block; width: .8rem; height: .8rem; margin-right: .35rem; border-radius: 2px; }
.plot { display: grid; grid-template-columns: 1.2rem 3rem 1fr; margin: 1rem 1rem 1rem 0; font-size: .8rem; }
.plot svg { border: solid #888; border-width: 0 0 1px 1px; overflow: visible; }
.plot path { vector-effect: non-scaling-stroke; }
.y-label { writing-mode: vertical-rl; transform: rotate(180deg); text-align: center; }
.x-label, .x-ticks { grid-column: 3; height: 1.3rem; text-align: center; }
.x-ticks, .y-ticks { position: relative; }
.x-ticks span { position: absolute; transform: translateX(-50%); }
.y-ticks span { position: absolute; right: .4rem; transform: translateY(50%); }
h3 { font-size: 1rem; }
.lane { display: grid; grid-template-columns: 7rem 1fr 5rem; gap: .6rem; align-items: center; margin: .3rem 0; }
.lane svg { height: 1.4rem; } .lane b { font-weight: 500; } .lane span { text-align: right; }
.wide { overflow-x: auto; } .wide th, .wide td { white-space: nowrap; }
@media (max-width: 40rem) { .lane { grid-template-columns: 5rem 1fr 4rem; font-size: .85rem; } }
"""


@dataclasses.dataclass(frozen=True)
class Axis:
    """A linear axis.

    Attributes:
        label: The quantity and its unit.
        low: The smallest value shown.
        high: The largest value shown.
        is_integer: Whether ticks are whole numbers.
    """

    label: str
    low: float
    high: float
    is_integer: bool = False

    def percent(self, value: float) -> float:
        """Returns the position of a value, from 0 to 100."""
        return 100 * (value - self.low) / (self.high - self.low or 1.0)

    def ticks(self) -> list[float]:
        """Returns up to seven round values.

        Example:
            >>> Axis("seconds", -1.0, 23.0).ticks()
            [0.0, 5.0, 10.0, 15.0, 20.0]
        """
        least = max((self.high - self.low) / 6, float(self.is_integer)) or 1.0
        power = 10.0 ** math.floor(math.log10(least))
        step = next(factor * power for factor in (1, 2, 5, 10, 20) if factor * power >= least)
        return [index * step for index in range(math.ceil(self.low / step), math.floor(self.high / step) + 1)]


def legend(phases: Sequence[str]) -> str:
    """Returns the legend for keys of `COLOURS`."""
    entries = "".join(
        f'<li><i style="background:{COLOURS[phase]}"></i>{text(phase)}</li>' for phase in phases
    )
    return f'<ul class="legend">{entries}</ul>'


def bar(seconds: Mapping[str, float], longest: float) -> str:
    """Returns a bar of phases side by side.

    Args:
        seconds: By phase.
        longest: Seconds that fill the width.
    """
    shapes, left = [], 0.0
    for phase, value in seconds.items():
        width = 1000 * value / longest if longest else 0.0
        shapes.append(
            f'<rect x="{left:.2f}" width="{width:.2f}" height="20" fill="{COLOURS[phase]}">'
            f"<title>{text(phase)}: {1e3 * value:.3f} ms</title></rect>"
        )
        left += width
    return _svg(1000, 20, shapes, "time of a step by phase")


def columns(points: Sequence[Mapping[str, Any]], phases: Sequence[str], x: Axis, y: Axis) -> str:
    """Returns a chart of stacked phases over time.

    Args:
        points: Each with `began` and `ended`, in seconds, and `seconds` by phase.
        phases: The phases from bottom to top.
        x: The time axis, in seconds.
        y: The step time axis, in milliseconds; longer steps are clipped.
    """
    paths: dict[str, list[str]] = {phase: [] for phase in phases}
    for point in points:
        left, right = (10 * x.percent(point[edge]) for edge in ("began", "ended"))
        floor = 0.0
        for phase in phases:
            top = min(y.high, floor + 1e3 * point["seconds"].get(phase, 0.0))
            low, high = (100 - y.percent(value) for value in (floor, top))
            if top > floor:
                paths[phase].append(f"M{left:.1f} {low:.1f}H{right:.1f}V{high:.1f}H{left:.1f}z")
            floor = top
    shapes = [
        f'<path d="{"".join(parts)}" fill="{COLOURS[phase]}"><title>{text(phase)}</title></path>'
        for phase, parts in paths.items()
        if parts
    ]
    return _plot(shapes, x, y, "8rem")


def histogram(counts: Mapping[str, int]) -> str:
    """Returns a histogram of pushes by staleness."""
    x = Axis("staleness (updates)", -0.5, max(map(int, counts)) + 0.5, is_integer=True)
    y = Axis("applied pushes", 0, max(counts.values()), is_integer=True)
    shapes = [
        f'<rect x="{10 * x.percent(int(age) - 0.45):.2f}" y="{100 - y.percent(number):.2f}" '
        f'width="{900 / (x.high - x.low):.2f}" height="{y.percent(number):.2f}" fill="{COLOURS["compute"]}">'
        f"<title>{age}: {number:,}</title></rect>"
        for age, number in counts.items()
    ]
    return _plot(shapes, x, y, "8rem")


def levels(points: Sequence[tuple[float, float]], seconds: float, y: Axis) -> str:
    """Returns a step chart of (time, value) points for a run of `seconds`."""
    x = Axis("time since the first step (s)", 0.0, max(seconds, *(at for at, _ in points)))
    steps = "".join(f"H{10 * x.percent(at):.1f}V{100 - y.percent(value):.1f}" for at, value in points)
    line = f'<path d="M0 100{steps}H1000" fill="none" stroke="{COLOURS["compute"]}" stroke-width="2"/>'
    return _plot([line], x, y, "8rem")


def loss_curves(curves: Mapping[str, Sequence[tuple[int, float]]]) -> str:
    """Returns a chart of (epoch, loss) points by name. Values that are not finite leave a gap."""
    epochs = [epoch for points in curves.values() for epoch, _ in points]
    values = [value for points in curves.values() for _, value in points if math.isfinite(value)]
    if not values:
        return "<p>No finite loss was logged.</p>"
    x = Axis("epoch", min(epochs) - 0.5, max(epochs) + 0.5, is_integer=True)
    y = Axis("loss", min(0.0, *values), max(0.0, *values))
    shapes = []
    for name, points in curves.items():
        line, dots, command = "", "", "M"
        for epoch, value in points:
            if math.isfinite(value):
                position = f"{10 * x.percent(epoch):.1f} {100 - y.percent(value):.1f}"
                line += command + position
                # A round line cap stays round when the chart is stretched, unlike a circle.
                dots += f"M{position}h.01"
            command = "L" if math.isfinite(value) else "M"
        shapes += [
            f'<path d="{path}" fill="none" stroke="{COLOURS[name]}" stroke-width="{width}" stroke-linecap="round"/>'
            for path, width in ((line, 2), (dots, 7))
        ]
    return _plot(shapes, x, y, "11rem") + (legend(list(curves)) if len(curves) > 1 else "")


def _plot(shapes: Sequence[str], x: Axis, y: Axis, height: str) -> str:
    """Returns shapes of a 1000 by 100 canvas with a grid and labelled axes."""

    def ticks(axis: Axis, side: str) -> str:
        return "".join(f'<span style="{side}:{axis.percent(at):.1f}%">{at:,g}</span>' for at in axis.ticks())

    grid = "".join(f"M0 {100 - y.percent(at):.1f}H1000" for at in y.ticks())
    chart = _svg(
        1000, 100, [f'<path d="{grid}" stroke="#8884"/>', *shapes], f"{y.label} by {x.label}", height
    )
    return (
        f'<div class="plot"><div class="y-label">{text(y.label)}</div><div class="y-ticks">{ticks(y, "bottom")}</div>'
        f'{chart}<div class="x-ticks">{ticks(x, "left")}</div><div class="x-label">{text(x.label)}</div></div>'
    )


def _svg(width: int, height_units: int, shapes: Sequence[str], label: str, height: str | None = None) -> str:
    style = f' style="height:{height}"' if height else ""
    return (
        f'<svg class="chart" viewBox="0 0 {width} {height_units}" preserveAspectRatio="none" role="img" '
        f'aria-label="{text(label)}"{style}>{"".join(shapes)}</svg>'
    )
