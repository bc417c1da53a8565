"""Chooses how many batches a worker computes in one call of `evaluate` or `predict`."""

from __future__ import annotations

_MOST_BATCHES = 64
_MOST_BYTES = 4 << 20
_LONGEST_SECONDS = 1.0
_SHARE_OF_TIMEOUT = 0.1
# The first batches can be unusually fast, because they were prefetched.
_GROWTH = 8


class CallSizes:
    """Starts each worker with one batch, and gives it more while its calls stay short and small.

    Args:
        timeout_seconds: The time after which a worker that has not finished a call counts as lost.

    Attributes:
        largest: The largest present size of any worker.
    """

    def __init__(self, timeout_seconds: float):
        self._timeout_seconds = timeout_seconds
        self._seconds = min(_LONGEST_SECONDS, _SHARE_OF_TIMEOUT * timeout_seconds)
        self._sizes: dict[int, int] = {}
        self._limit = _MOST_BATCHES
        self.largest = 1

    def of(self, worker: int) -> int:
        """Returns the number of batches for a worker's next call."""
        return min(self._sizes.get(worker, 1), self._limit)

    def finished(self, worker: int, count: int, seconds: float, num_bytes: int) -> None:
        """Records a call of `count` batches, with the bytes of input and results that the chief held for it."""
        factor = min(_GROWTH, self._seconds / max(seconds, 1e-9), _MOST_BYTES / max(num_bytes, 1))
        self._sizes[worker] = max(1, min(int(count * factor), self._limit))
        self.largest = max(self._sizes.values())

    def lost(self, worker: int, seconds: float) -> None:
        """Records an unfinished call. After a long one all calls shrink, since its size may have caused a timeout."""
        self._sizes.pop(worker, None)
        if seconds > self._timeout_seconds / 2:
            self._limit = max(1, self._limit // _GROWTH)
