"""How far apart are the clocks of the tasks? Pure.

A message takes as long as its way, plus what the receiver's clock is ahead of the sender's. The quickest ones in both
directions give that difference, half their sum is the most it may be wrong (as NTP has it: RFC 5905, section 8).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple


class Offset(NamedTuple):
    """The clock of a task beside that of the first one.

    Attributes:
        seconds: By how much it is ahead.
        error: By how much that may be wrong.
    """

    seconds: float
    error: float


NONE = Offset(0.0, 0.0)


def offsets(links: Iterable[Mapping[str, Any]]) -> dict[str, Offset]:
    """Returns the clocks of all tasks that talk to the first one, directly or through others.

    Args:
        links: Fields `task`, `source` and `least_seconds`, the shortest time that a message took from one to the other,
            by their two clocks.

    Example:
        >>> there = {"task": "worker:1", "source": "worker:0", "least_seconds": 5.001}
        >>> back = {"task": "worker:0", "source": "worker:1", "least_seconds": -4.997}
        >>> {task: (round(o.seconds, 4), round(o.error, 4)) for task, o in offsets([there, back]).items()}
        {'worker:0': (0.0, 0.0), 'worker:1': (4.999, 0.002)}
    """
    least: dict[tuple[str, str], float] = {}
    for link in links:
        way = link["source"], link["task"]
        if link["least_seconds"] is not None:
            least[way] = min(link["least_seconds"], least.get(way, float("inf")))
    tasks = sorted({task for way in least for task in way})
    known = {tasks[0]: NONE} if tasks else {}
    reached = list(known)
    while reached:
        source = reached.pop(0)
        for task in tasks:
            there, back = least.get((source, task)), least.get((task, source))
            if task in known or there is None or back is None:
                continue
            before = known[source]
            known[task] = Offset(
                before.seconds + (there - back) / 2, before.error + max(0.0, there + back) / 2
            )
            reached.append(task)
    return known
