"""An all-gather whose ranks first exchange their lengths, so that large arrays can follow trees."""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Sequence

import numpy as np

from tfdist_ext._src.collectives import buckets
from tfdist_ext._src.collectives.message import Collective, Message
from tfdist_ext._src.collectives.transport.framing import MAX_PAYLOAD_BYTES, ProtocolViolation

_NUM_ROWS = struct.Struct("!Q")


class SizedGather:
    """Collects arrays whose first dimensions may differ; see `message.Collective`.

    The lowest bit of `hop` is the stage that a message belongs to.

    Args:
        rank: This rank.
        size: The number of ranks.
        array: Contiguous, and not changed while the operation runs.
        gather_bytes: Creates the first stage, which collects a short byte string of each rank.
        gather_segments: Creates the second stage from a buffer and the bounds of each rank's segment.
        inline_bytes: An array of at most this size is sent in the first stage.
    """

    def __init__(
        self,
        rank: int,
        size: int,
        array: np.ndarray,
        gather_bytes: Callable[[np.ndarray], Collective],
        gather_segments: Callable[[np.ndarray, Sequence[int]], Collective],
        inline_bytes: int,
    ):
        self._rank, self._size, self._array, self._inline_bytes = rank, size, array, inline_bytes
        self._data = array.reshape(-1).view(np.uint8)
        head = _NUM_ROWS.pack(len(array)) + (self._data.tobytes() if array.nbytes <= inline_bytes else b"")
        self._stages = [gather_bytes(np.frombuffer(head, np.uint8))]
        self._gather_segments = gather_segments
        self._early: list[Message] = []
        self._arrays: list[np.ndarray] = []

    @property
    def done(self) -> bool:
        """Whether both stages are over."""
        return len(self._stages) == 2 and self._stages[1].done

    @property
    def missing(self) -> set[int]:
        """All other ranks until done, since any of them may relay in the second stage."""
        return set() if self.done else set(range(self._size)) - {self._rank}

    def start(self) -> list[Message]:
        """Starts the first stage."""
        return _in_stage(0, self._stages[0].start())

    def receive(self, message: Message) -> list[Message]:
        """Passes a message to its stage, and starts the second one when the first is done."""
        hop, stage = divmod(message.hop, 2)
        message = _with_hop(message, hop)
        if stage == len(self._stages):
            self._early.append(message)
            return []
        replies = _in_stage(stage, self._stages[stage].receive(message))
        if len(self._stages) == 1 and self._stages[0].done:
            second = self._second_stage(self._stages[0].result())
            self._stages.append(second)
            replies += _in_stage(1, second.start())
            while self._early:
                replies += _in_stage(1, second.receive(self._early.pop(0)))
        return replies

    def result(self) -> list[np.ndarray]:
        """The arrays by rank."""
        return self._arrays

    def _second_stage(self, heads: Sequence[bytes]) -> Collective:
        row_shape = self._array.shape[1:]
        if min(map(len, heads)) < _NUM_ROWS.size:
            raise ProtocolViolation("an array without a length")
        rows = [_NUM_ROWS.unpack_from(head)[0] for head in heads]
        sizes = [count * self._array.itemsize * math.prod(row_shape) for count in rows]
        inline = [size if size <= self._inline_bytes else 0 for size in sizes]
        if max(sizes) > MAX_PAYLOAD_BYTES or [len(head) - _NUM_ROWS.size for head in heads] != inline:
            raise ProtocolViolation("an array that does not match its length")
        starts, total = buckets.segment_starts(
            [size - sent for size, sent in zip(sizes, inline, strict=True)], 1
        )
        buffer, bounds = np.empty(total, np.uint8), [*starts, total]
        for rank, (head, size) in enumerate(zip(heads, sizes, strict=True)):
            segment = buffer[bounds[rank] : bounds[rank + 1]]
            data = segment[:size] if segment.size else np.frombuffer(head, np.uint8)[_NUM_ROWS.size :].copy()
            if rank == self._rank:
                data[:], segment[size:] = self._data, 0
            self._arrays.append(data.view(self._array.dtype).reshape(rows[rank], *row_shape))
        return self._gather_segments(buffer, bounds)


def _in_stage(stage: int, messages: Sequence[Message]) -> list[Message]:
    return [_with_hop(message, 2 * message.hop + stage) for message in messages]


def _with_hop(message: Message, hop: int) -> Message:
    return Message(message.peer, message.payload, hop, message.piece, message.borrowed, message.volatile)
