"""How far is it worth going in a direction?

A line search is a generator: it yields the next step to try, is sent the loss and the slope there, and returns where to
stay. Nothing here knows of a model. Steps that are no numbers, or losses that are none, count as too far.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator
from typing import NamedTuple

_LEAST_GROWTH, _USUAL_GROWTH, _MOST_GROWTH = 1.25, 2.0, 10.0
_NARROWEST = 1e-10
# The loss has to fall by this share of what the slope promises, and the slope to shrink to that share of itself.
_DECREASE, _CURVATURE = 1e-4, 0.9


class Trial(NamedTuple):
    """A point of the line.

    Attributes:
        step: How far it is, in directions.
        loss: The loss there.
        slope: Its derivative there, along the direction.
    """

    step: float
    loss: float
    slope: float


Search = Generator[float, tuple[float, float], Trial | None]
LineSearch = Callable[[Trial, float, int, float], Search]


def strong_wolfe(start: Trial, first: float, most_trials: int = 25, rounding: float = 0.0) -> Search:
    """Looks for a step with a lower loss at which the slope has flattened (the strong Wolfe conditions).

    Args:
        start: Where the line begins, at step 0; the slope there is below 0.
        first: The first step to try.
        most_trials: Steps to try at most.
        rounding: By which share of it a loss may be wrong: what promises less is not tried.

    Returns:
        The step to take, or None where no lower loss was found.

    References:
        Nocedal and Wright, "Numerical Optimization", 2006, algorithms 3.5 and 3.6.
    """
    before, step = start, first
    for number in range(1, most_trials + 1):
        here = yield from _try(step)
        if not _decreases(start, here) or (number > 1 and here.loss >= before.loss):
            return (yield from _zoom(start, before, here, most_trials - number, rounding))
        if abs(here.slope) <= -_CURVATURE * start.slope:
            return here
        if here.slope >= 0:
            return (yield from _zoom(start, here, before, most_trials - number, rounding))
        lowest = _lowest_of_cubic(before, here)
        growth = lowest / here.step if lowest > here.step else _USUAL_GROWTH
        before, step = here, here.step * min(max(growth, _LEAST_GROWTH), _MOST_GROWTH)
    return before


def backtracking(start: Trial, first: float, most_trials: int = 25, rounding: float = 0.0) -> Search:
    """Looks for a step with a lower loss, from the first one backwards (the Armijo condition).

    Fewer steps are tried than by `strong_wolfe`, and pairs whose curvature is not positive are left out of the history.
    Args and result are those of `strong_wolfe`.
    """
    step = first
    for _ in range(most_trials):
        if _is_lost_in_rounding(start, step, rounding):
            break
        here = yield from _try(step)
        if _decreases(start, here):
            return here
        # The lowest point of the parabola through both losses and the first slope.
        bend = 2 * (here.loss - start.loss - start.slope * step)
        lowest = -start.slope * step * step / bend if 0 < bend < math.inf else 0.0
        step = min(max(lowest, 0.1 * step), 0.5 * step)
    return None


LINE_SEARCHES: dict[str, LineSearch] = {"strong_wolfe": strong_wolfe, "backtracking": backtracking}


def _try(step: float) -> Generator[float, tuple[float, float], Trial]:
    loss, slope = yield step
    is_known = math.isfinite(loss) and math.isfinite(slope)
    return Trial(step, loss, slope) if is_known else Trial(step, math.inf, math.inf)


def _decreases(start: Trial, here: Trial) -> bool:
    # What is asked for may be too little for the loss to show.
    return here.loss < start.loss and here.loss <= start.loss + _DECREASE * here.step * start.slope


def _is_lost_in_rounding(start: Trial, step: float, rounding: float) -> bool:
    return -start.slope * step <= rounding * abs(start.loss)


def _zoom(start: Trial, low: Trial, high: Trial, trials_left: int, rounding: float) -> Search:
    """Narrows an interval that holds a step of the kind looked for; `low` has the lowest loss that is low enough."""
    for _ in range(trials_left):
        width = high.step - low.step
        is_narrow = abs(width) <= _NARROWEST * max(low.step, high.step)
        if is_narrow or _is_lost_in_rounding(start, abs(width), rounding):
            break
        here = yield from _try(_inside(low, high))
        if not _decreases(start, here) or here.loss >= low.loss:
            high = here
            continue
        if abs(here.slope) <= -_CURVATURE * start.slope:
            return here
        if here.slope * width >= 0:
            high = low
        low = here
    return low if low.step > 0 else None


def _inside(low: Trial, high: Trial) -> float:
    """Returns the step where a cubic through both ends is lowest, kept off the ends."""
    width = high.step - low.step
    lowest = _lowest_of_cubic(low, high) if math.isfinite(high.loss) else math.nan
    share = (lowest - low.step) / width
    return low.step + width * (min(max(share, 0.1), 0.9) if math.isfinite(share) else 0.5)


def _lowest_of_cubic(one: Trial, other: Trial) -> float:
    """Returns the step at which the cubic through two trials, with their slopes, is lowest; NaN where it is nowhere."""
    width = other.step - one.step
    mean = one.slope + other.slope - 3 * (other.loss - one.loss) / width
    radicand = mean * mean - one.slope * other.slope
    if not radicand >= 0:
        return math.nan
    root = math.copysign(math.sqrt(radicand), width)
    bottom = other.slope - one.slope + 2 * root
    return other.step - width * (other.slope + root - mean) / bottom if bottom else math.nan
