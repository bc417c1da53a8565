"""Counts the bytes that arrive from one task, and notes when large messages were in flight. Pure.

Times are on the sender's clock. The notes of all receivers of a host's messages can therefore be combined without
comparing clocks, which gives the periods in which that host's link had something to send.
"""

from __future__ import annotations

import collections
import math

# The time of a message up to this size is latency rather than bandwidth.
SHORT_BYTES = 16 << 10
# Bounds the memory if the spans are never taken.
_MOST_SPANS = 4096
# How fast two clocks may drift apart, and for how long an estimate of their difference is used.
_DRIFT, _VALID_SECONDS = 1e-4, 60.0

Span = tuple[float, float, int]
"""The start, the end and the bytes of a period in which messages were in flight without a pause."""


class Traffic:
    """The messages of one sender.

    Example:
        >>> traffic = Traffic()
        >>> traffic.add(100, sent_at=7.0, now=2.0)  # The sender's clock is 5 seconds ahead.
        >>> for sent_at, now in [(8.0, 4.0), (8.5, 5.0), (12.0, 8.0)]:
        ...     traffic.add(1_000_000, sent_at, now)
        >>> traffic.take()
        (3000100, [(8.0, 10.0, 2000000), (12.0, 13.0, 1000000)])
    """

    def __init__(self) -> None:
        self._num_bytes = self._num_taken_bytes = 0
        self._spans: collections.deque[Span] = collections.deque(maxlen=_MOST_SPANS)
        # The latency plus the difference between the clocks, and when a short message last confirmed it.
        self._delay_seconds, self._delay_at = math.inf, 0.0

    def add(self, num_bytes: int, sent_at: float, now: float) -> None:
        """Counts a message; see `Arrivals.came`."""
        self._num_bytes += num_bytes
        age = abs(now - self._delay_at)
        if num_bytes <= SHORT_BYTES:
            self._delay_seconds = min(self._delay_seconds + _DRIFT * age, now - sent_at)
            self._delay_at = now
        elif age < _VALID_SECONDS and (ended := now - self._delay_seconds) > sent_at:
            spans = self._spans
            if spans and sent_at <= spans[-1][1]:
                began, _, num_earlier_bytes = spans[-1]
                spans[-1] = min(began, sent_at), ended, num_earlier_bytes + num_bytes
            else:
                spans.append((sent_at, ended, num_bytes))

    def take(self) -> tuple[int, list[Span]]:
        """Returns the bytes and the spans since the last call. It may run beside `add`."""
        before, self._num_taken_bytes = self._num_taken_bytes, self._num_bytes
        spans, self._spans = self._spans, collections.deque(maxlen=_MOST_SPANS)
        return self._num_taken_bytes - before, list(spans)
