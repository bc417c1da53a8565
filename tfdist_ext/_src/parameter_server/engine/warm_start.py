"""Who trains while the variables are still far from any good?

Old gradients do the most harm at the beginning. One worker alone makes none. Pure: told of workers and updates.
"""

from __future__ import annotations


class WarmStart:
    """Lets one worker train alone until a number of updates is applied.

    Each method returns the workers that may train from now on.

    Args:
        num_updates: How many.

    Example:
        >>> start = WarmStart(2)
        >>> start.joined(1, version=0), start.joined(0, version=0), start.applied(version=1), start.applied(version=2)
        ([1], [], [], [0])
    """

    def __init__(self, num_updates: int):
        self._num_updates = num_updates
        self._alone: int | None = None
        self._waiting: list[int] = []

    def joined(self, worker: int, version: int) -> list[int]:
        """A worker is there."""
        if version < self._num_updates and self._alone not in (None, worker):
            self._waiting.append(worker)
            return []
        self._alone = worker
        return [worker]

    def lost(self, worker: int, version: int) -> list[int]:
        """A worker is gone."""
        self._waiting = [waits for waits in self._waiting if waits != worker]
        if self._alone != worker:
            return []
        self._alone = self._waiting.pop(0) if self._waiting else None
        return [] if self._alone is None else [self._alone]

    def applied(self, version: int) -> list[int]:
        """An update is applied."""
        if version < self._num_updates or not self._waiting:
            return []
        begin, self._waiting = self._waiting, []
        return begin
