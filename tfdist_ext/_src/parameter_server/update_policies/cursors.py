"""Plans how a worker's input pipelines reach the batches that it is given.

A pipeline moves forward only. It reads raw batches, and preprocesses those that a command selects; see
`../data/selection.py`. A worker keeps a few pipelines, so that a requeued batch does not make it start over.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tfdist_ext._src.parameter_server.update_policies.records import WHOLE, Batch, Part

NONE = -1


class Cursor(NamedTuple):
    """The position of one pipeline.

    Attributes:
        source: The shard that it reads; 0 if it reads the batches of all shards.
        unread: The index of the first raw batch that no command has covered.
        held: The batch that it is preparing ahead, or the one whose parts it yields; or `NONE`.
    """

    source: int
    unread: int
    held: int = NONE


class Request(NamedTuple):
    """A batch that a worker needs.

    Attributes:
        source: See `Cursor`.
        batch: Its index in that source.
        following: The index of the worker's next batch, or `NONE`.
        part: The part of the batch, or None.
    """

    source: int
    batch: int
    following: int = NONE
    part: Part | None = None

    @classmethod
    def of(cls, batch: Batch, following: Batch | None, part: Part | None, stride: int | None) -> Request:
        """Returns the request for a batch. `stride` is the number of shards if one pipeline yields all of them."""
        if stride is None:
            is_next = following is not None and following.shard == batch.shard
            return cls(*batch, following.position if following and is_next else NONE, part)
        ahead = NONE if following is None else following.position * stride + following.shard
        return cls(0, batch.position * stride + batch.shard, ahead, part)


class Command(NamedTuple):
    """What a step tells its pipeline before it takes the next element.

    Attributes:
        discards: 1 if the next element was prepared in vain, and the one after it is wanted.
        first: The number of messages to send, of which the last is `start` and `stop`, and the others are empty.
        second: The number of further messages, in the same way.
        start: The start of the selected `Part`.
        stop: Its end.
    """

    discards: int = 0
    first: int = 0
    second: int = 0
    start: int = 0
    stop: int = WHOLE


def nearest(cursors: Sequence[Cursor], source: int, batch: int) -> int | None:
    """Returns the index of the cursor that reaches a batch soonest, or None if all have passed it."""
    reaching = [
        (cursor.held != batch, batch - cursor.unread, index)
        for index, cursor in enumerate(cursors)
        if cursor.source == source and (cursor.held == batch or cursor.unread <= batch)
    ]
    return min(reaching)[-1] if reaching else None


def advance(cursors: list[Cursor], index: int, request: Request) -> Command:
    """Moves a cursor that reaches a batch, and returns the command for its pipeline.

    Example:
        >>> cursors = [Cursor(source=0, unread=0)]
        >>> advance(cursors, 0, Request(0, batch=1, following=4))[:3], cursors
        ((0, 2, 3), [Cursor(source=0, unread=5, held=4)])
    """
    source, unread, held = cursors[index]
    batch, following = request.batch, request.following
    first, holds_another = (0, False) if held == batch else (batch + 1 - unread, held != NONE)
    if request.part is not None:
        # An empty message ends the parts of the batch before.
        cursors[index] = Cursor(source, batch + 1, batch)
        return Command(0, first + holds_another, 1, *request.part)
    cursors[index] = Cursor(source, batch + 1)
    if following == NONE or nearest(cursors, source, following) != index:
        return Command(int(holds_another), first)
    cursors[index] = Cursor(source, following + 1, following)
    return Command(int(holds_another), first, following - batch)
