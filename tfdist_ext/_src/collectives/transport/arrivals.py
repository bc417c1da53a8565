"""What has come from each of the other tasks, and how long was it on its way? Pure.

Each message says when it left, by the clock of its sender. The quickest one in each direction tells how far apart two
clocks are.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from tfdist_ext._src.collectives.transport.traffic import SHORT_BYTES, Traffic


@dataclasses.dataclass
class LinkTimes:
    """Messages that came from one task.

    Attributes:
        num_messages: How many since the last look that were long enough to tell how fast the link is.
        num_bytes: Their bytes.
        seconds: Their time on the link, summed: without that for which they waited behind one another, and without
            what a short message takes.
        least_seconds: The shortest time of any short message so far, by the two clocks.
    """

    num_messages: int = 0
    num_bytes: int = 0
    seconds: float = 0.0
    least_seconds: float = float("inf")


class Arrivals:
    """Counts and times what comes. Written under the engine's lock; others may look.

    Args:
        ranks: The other tasks.

    Attributes:
        traffic: The `Traffic` of each of them.

    Example:
        >>> arrivals = Arrivals([1])
        >>> arrivals.is_next(1, 0, is_bulk=False), arrivals.is_next(1, 2, is_bulk=False)
        (True, False)
        >>> arrivals.came(1, 100, sent_at=7.0, now=2.0)          # By a clock that is 5 seconds ahead.
        >>> arrivals.came(1, 1_000_000, sent_at=8.0, now=6.0)
        >>> arrivals.came(1, 1_000_000, sent_at=8.0, now=9.0)    # Behind the other one.
        >>> arrivals.take_times()
        {1: LinkTimes(num_messages=2, num_bytes=2000000, seconds=6.0, least_seconds=-5.0)}
    """

    def __init__(self, ranks: Iterable[int]):
        ranks = list(ranks)
        self._expected = {False: dict.fromkeys(ranks, 0), True: dict.fromkeys(ranks, 0)}
        self._times = {rank: LinkTimes() for rank in ranks}
        self._last: dict[int, float] = {}  # When the last long message came.
        self.traffic = {rank: Traffic() for rank in ranks}

    def begin_anew(self, rank: int) -> None:
        """Counts from the start: the first message of a task, its greeting, was taken."""
        self._expected[False][rank], self._expected[True][rank] = 1, 0

    def is_next(self, rank: int, sequence: int, *, is_bulk: bool) -> bool:
        """Returns whether a message is the one that follows on the last of its link, and counts it if so."""
        if sequence != self._expected[is_bulk][rank]:
            return False
        self._expected[is_bulk][rank] += 1
        return True

    def num_bulk(self, rank: int) -> int:
        """Returns how many large messages have come from a task."""
        return self._expected[True][rank]

    def came(self, rank: int, num_bytes: int, sent_at: float, now: float) -> None:
        """Notes how long a message took.

        Args:
            rank: Its sender.
            num_bytes: Bytes of its content.
            sent_at: When it left, in Unix seconds by the clock of its sender.
            now: The same of now, by the clock of this task.
        """
        self.traffic[rank].add(num_bytes, sent_at, now)
        times = self._times[rank]
        if num_bytes <= SHORT_BYTES:
            times.least_seconds = min(times.least_seconds, now - sent_at)
            return
        last, self._last[rank] = self._last.get(rank, 0.0), now
        if times.least_seconds == float("inf"):
            return  # Nobody knows yet how the two clocks stand.
        times.num_messages += 1
        times.num_bytes += num_bytes
        times.seconds += max(0.0, min(now - last, now - sent_at - times.least_seconds))

    def take_times(self) -> dict[int, LinkTimes]:
        """Returns the times of the links over which anything came."""
        taken = {rank: times for rank, times in self._times.items() if times.least_seconds < float("inf")}
        for rank, times in taken.items():
            self._times[rank] = LinkTimes(least_seconds=times.least_seconds)
        return taken
