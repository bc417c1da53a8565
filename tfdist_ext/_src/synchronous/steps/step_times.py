"""Where did the time of each step go? Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

# What is known of each step, in this order: when the batch was there, gradients were computed, summed and applied, in
# Unix seconds; and the rows of the batch. What was not noted is not a number.
MARKS = ("drawn", "computed", "summed", "applied", "rows")

Interval = tuple[float, float]


class LinkTimes(NamedTuple):
    """When did this worker talk to the others? Begins and ends in Unix seconds, each list in order.

    Attributes:
        waits: Where the step stood still for it; one after the other.
        transfers: Where something was on its way that nobody stood still for at first.
    """

    waits: Sequence[Interval] = ()
    transfers: Sequence[Interval] = ()


def evenly(began: Any, ended: Any, num_steps: int, num_each: int) -> tuple[Any, Any]:
    """Divides calls that ran several steps into these.

    Args:
        began: `[calls]`, when each began.
        ended: `[calls]`, when it ended.
        num_steps: How many steps all of them ran.
        num_each: How many each ran; the last one has what is left.

    Returns:
        Begin and end of each step.

    Example:
        >>> [edges.tolist() for edges in evenly([0.0, 9.0], [8.0, 13.0], num_steps=6, num_each=4)]
        [[0.0, 2.0, 4.0, 6.0, 9.0, 11.0], [2.0, 4.0, 6.0, 8.0, 11.0, 13.0]]
    """
    began, ended = np.asarray(began, np.float64), np.asarray(ended, np.float64)
    call, place = np.divmod(np.arange(num_steps), num_each)
    each = ((ended - began) / np.bincount(call))[call]
    return began[call] + place * each, began[call] + (place + 1) * each


def without_startup(
    began: np.ndarray, marks: np.ndarray, traces: Sequence[Interval]
) -> tuple[np.ndarray, np.ndarray]:
    """Separates start-up from the steps that were traced.

    TensorFlow optimizes and instantiates a graph after tracing it, so start-up lasts until the graph's first mark.

    Args:
        began: `[steps]`, when each step began. A traced step begins at the end of its trace.
        marks: `[steps, len(MARKS)]`.
        traces: Start and end of each trace.

    Returns:
        The start of each step without start-up, and the seconds of start-up before it.

    Example:
        >>> marks = np.array([[5.0, 6, 6, 6, 32], [7.5, 8, 8, 8, 32]])
        >>> [values.tolist() for values in without_startup(np.array([3.0, 7.0]), marks, [(1.0, 3.0)])]
        [[5.0, 7.0], [4.0, 0.0]]
    """
    starts, startup = began.copy(), np.zeros_like(began)
    for called, traced in traces:
        for step in np.flatnonzero(began == traced)[:1]:
            starts[step] = np.fmax(traced, marks[step, 0])
            startup[step] = starts[step] - called
    return starts, startup


def divided(began: Any, ended: Any, marks: Any, links: LinkTimes) -> dict[str, Any]:
    """Divides the time of steps.

    Args:
        began: `[steps]`, when each began, in Unix seconds.
        ended: `[steps]`, when it ended.
        marks: `[steps, len(MARKS)]`.
        links: When this worker talked to others.

    Returns:
        `seconds`, for each phase `[steps]`, which add up to the time of the step; `hidden_seconds` of communication
        that the step did not stand still for; and `rows`.

    Example:
        >>> noted = divided([0.0], [10.0], [[1.0, 5.0, 8.0, 9.0, 32]], LinkTimes())
        >>> {phase: float(seconds[0]) for phase, seconds in noted["seconds"].items()}
        {'input': 1.0, 'compute': 4.0, 'communication': 3.0, 'apply': 1.0, 'other': 1.0}
        >>> nan = float("nan")
        >>> links = LinkTimes(waits=[(6.0, 7.0)], transfers=[(3.0, 6.5)])
        >>> noted = divided([0.0], [10.0], [[1.0, nan, nan, nan, 32]], links)
        >>> {phase: float(seconds[0]) for phase, seconds in noted["seconds"].items()}
        {'input': 1.0, 'compute': 5.0, 'communication': 1.0, 'apply': 3.0, 'other': 0.0}
        >>> float(noted["hidden_seconds"][0])
        3.0
    """
    began, ended = np.asarray(began, np.float64), np.asarray(ended, np.float64)
    drawn, computed, summed, applied, rows = np.asarray(marks, np.float64).T
    drawn = np.where(np.isnan(drawn), began, drawn)
    applied = np.where(np.isnan(applied), ended, applied)
    stood_still, last_end = _waits(links.waits, drawn, applied)
    waited = stood_still > 0
    # One device does not tell computing from applying.
    summed = np.where(waited, last_end, np.where(np.isnan(summed), applied, summed))
    computed = np.where(waited, summed - stood_still, np.where(np.isnan(computed), summed, computed))
    edges = [began, drawn, computed, summed, applied, ended]
    phases = ("input", "compute", "communication", "apply", "other")
    # A clock that is set back must not make time negative.
    seconds = {
        phase: np.maximum(end - begin, 0.0)
        for phase, begin, end in zip(phases, edges, edges[1:], strict=False)
    }
    return {
        "seconds": seconds,
        "hidden_seconds": _hidden(links, drawn, applied),
        "rows": rows.astype(np.int64),
    }


def _waits(waits: Sequence[Interval], begin: np.ndarray, end: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns for each step how long it stood still in all, and the end of the last time."""
    if not waits:
        return np.zeros_like(begin), np.zeros_like(begin)
    begins, ends = np.asarray(waits, np.float64).T
    sums = np.concatenate([[0.0], np.cumsum(ends - begins)])
    first, last = np.searchsorted(begins, begin), np.searchsorted(begins, end)
    return sums[last] - sums[first], ends[np.maximum(last - 1, 0)]


def _hidden(links: LinkTimes, begin: np.ndarray, end: np.ndarray) -> np.ndarray:
    if not links.transfers:
        return np.zeros_like(begin)
    of_steps = []
    for some in (links.waits, links.transfers):
        begins = [one[0] for one in some]
        first, last = np.searchsorted(begins, begin).tolist(), np.searchsorted(begins, end).tolist()
        of_steps.append([some[slice(*edges)] for edges in zip(first, last, strict=True)])
    return np.asarray(
        [covered([*waits, *transfers]) - covered(waits) for waits, transfers in zip(*of_steps, strict=True)]
    )


def covered(intervals: Sequence[Interval]) -> float:
    """Returns the length of the union of intervals.

    Example:
        >>> covered([(0.0, 2.0), (1.0, 3.0), (5.0, 6.0)])
        4.0
    """
    total, reached = 0.0, float("-inf")
    for begin, end in sorted(intervals):
        total += max(0.0, end - max(begin, reached))
        reached = max(reached, end)
    return total
