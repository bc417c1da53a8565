"""Which batch takes so long that it is worth computing it again elsewhere?

Pure: told of times, and asked.
"""

from __future__ import annotations

import collections
import math
import statistics
from collections.abc import Sequence

from tfdist_ext._src.parameter_server.update_policies.records import Batch

# What is computed a second time costs as much again, and comes too late where the first one ends in the meantime.
_LATE_AFTER = 2.0
_REMEMBERED = 32


class Lateness:
    """Knows how long batches take.

    Example:
        >>> lateness = Lateness()
        >>> lateness.note(1.0)
        >>> began = [(Batch(0, 7), 10.0), (Batch(1, 7), 11.5)]
        >>> lateness.late(began, now=11.9), lateness.late(began, now=12.1)
        (None, Batch(shard=0, position=7))
    """

    def __init__(self):
        self._seconds: collections.deque[float] = collections.deque(maxlen=_REMEMBERED)

    @property
    def usual_seconds(self) -> float:
        """How long a batch takes, or infinity where none has ended yet."""
        return statistics.median(self._seconds) if self._seconds else math.inf

    def note(self, seconds: float) -> None:
        """A batch took so long."""
        self._seconds.append(seconds)

    def late(self, began: Sequence[tuple[Batch, float]], now: float) -> Batch | None:
        """Returns the batch that one worker alone has been computing for too long, the longest one, or None.

        Args:
            began: For each worker that computes, its batch and when it began.
            now: The time, in seconds.
        """
        counts = collections.Counter(batch for batch, _ in began)
        waited = [(since, batch) for batch, since in began if counts[batch] == 1]
        since, batch = min(waited, default=(math.inf, None))
        return batch if now - since > _LATE_AFTER * self.usual_seconds else None
