"""Reports the progress of long transfers."""

from __future__ import annotations

import threading
import time

from tfdist_ext._src.base import plain_text
from tfdist_ext._src.tools.launch.supervision.output import say

_FIRST_SECONDS, _LONGEST_SECONDS = 2.0, 30.0


def amount(num_files: int, num_bytes: int) -> str:
    """Describes some files.

    Example:
        >>> amount(2, 1536)
        '2 files (1.5 KiB)'
    """
    return f"{num_files:,} file{'s' * (num_files != 1)} ({plain_text.size(num_bytes)})"


class Progress:
    """Prints a line now and then, and none for a short transfer. Thread-safe.

    Args:
        activity: Begins each line.
    """

    def __init__(self, activity: str):
        self._activity, self._lock = activity, threading.Lock()
        self._total = self._done = 0
        self._started_at = self._due_at = 0.0

    def expect(self, num_bytes: int) -> None:
        """Adds to the total."""
        with self._lock:
            if self._done == self._total:
                self._total = self._done = 0
                self._started_at = time.monotonic()
                self._due_at = self._started_at + _FIRST_SECONDS
            self._total += num_bytes

    def advance(self, num_bytes: int) -> None:
        """Counts finished bytes."""
        with self._lock:
            self._done += num_bytes
            if (now := time.monotonic()) >= self._due_at:
                seconds = now - self._started_at
                self._due_at = now + min(seconds, _LONGEST_SECONDS)
                done, total, rate = map(plain_text.size, (self._done, self._total, self._done / seconds))
                say(f"{self._activity}: {done} of {total}, at {rate}/s")
