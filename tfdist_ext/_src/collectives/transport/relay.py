"""The news that the hub of a large group relays to all tasks. Pure.

All tasks tend to have news at once, such as the end of an epoch. Batches keep the number of messages linear.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from tfdist_ext._src.collectives.transport import framing

_BATCH_SECONDS = 0.05


class Announcement(NamedTuple):
    """A message for the handlers of all tasks."""

    source: int
    body: bytes
    payload: bytes


class Departure(NamedTuple):
    """The notice of a task that has left."""

    source: int
    last_words: Mapping[str, Any]


class Relay:
    """Collects news. The first item leaves at once, and later ones at intervals."""

    def __init__(self) -> None:
        self._news: list[Announcement | Departure] = []
        self._taken_at = -math.inf

    def add(self, item: Announcement | Departure) -> None:
        """Queues an item."""
        self._news.append(item)

    def seconds_until_due(self, now: float) -> float:
        """Returns how long the next batch can wait."""
        return max(0.0, self._taken_at + _BATCH_SECONDS - now) if self._news else math.inf

    def take(self, now: float) -> bytes | None:
        """Returns the queued news as a payload, or None without any."""
        if not self._news:
            return None
        news, self._news, self._taken_at = self._news, [], now
        items = [
            one if isinstance(one, Departure) else (one.source, one.body.hex(), one.payload.hex())
            for one in news
        ]
        return framing.pack_compressed({"news": items})


def unpack(payload: memoryview, size: int) -> list[Announcement | Departure]:
    """Reverses `Relay.take`.

    Raises:
        ProtocolViolation: The payload is malformed.
    """
    try:
        news = [
            Departure(source, dict(*rest))
            if len(rest) == 1
            else Announcement(source, *map(bytes.fromhex, rest))
            for source, *rest in framing.unpack_compressed(payload)["news"]
        ]
    except (KeyError, TypeError, ValueError) as error:
        raise framing.ProtocolViolation(f"a malformed relay message ({error})") from error
    if any(one.source not in range(size) for one in news):
        raise framing.ProtocolViolation("a relay message about an unknown task")
    return news
