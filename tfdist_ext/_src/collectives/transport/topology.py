"""Decides which tasks connect at the start.

A small group is a full mesh, so that a blocked port fails the start. In a large group, each task connects only to
rank 0, the hub, and opens other connections when it first sends. The hub distributes the list of members, and relays
what all tasks must know: losses, departures and announcements.
"""

from __future__ import annotations

from collections.abc import Sequence

LARGE_GROUP = 8
HUB = 0
_MOST_LISTED = 8


def is_large(size: int) -> bool:
    """Returns whether a group is too large for messages from every task to every other."""
    return size >= LARGE_GROUP


def first_peers(rank: int, size: int) -> list[int]:
    """Returns the ranks that a task connects to at the start.

    Example:
        >>> first_peers(1, 3), first_peers(1, 256), len(first_peers(0, 256))
        ([0, 2], [0], 255)
    """
    if is_large(size) and rank != HUB:
        return [HUB]
    return [other for other in range(size) if other != rank]


def listed(names: Sequence[str]) -> str:
    """Joins the names of tasks for a message, and abbreviates a long list.

    Example:
        >>> listed(list("abcdefghijkl"))
        'a, b, c, d, e, f, g, h and 4 more'
    """
    rest = len(names) - _MOST_LISTED
    return ", ".join(names[:_MOST_LISTED]) + (f" and {rest} more" if rest > 0 else "")
