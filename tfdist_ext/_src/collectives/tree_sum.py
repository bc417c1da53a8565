"""All-reduce, reduce-scatter and all-gather in chunks, each of which follows its own tree; see `trees.py`.

A chunk is summed on its way to the root of its tree, and the result flows back to all ranks. Chunks do not wait for
each other, so the sums within a host overlap with the transfers between hosts. Each rank adds in the order of its
children, whichever arrives first, so the bits of the result depend only on the trees.

References:
    P. Patarasuk, X. Yuan, "Bandwidth optimal all-reduce algorithms for clusters of workstations",
    Journal of Parallel and Distributed Computing 69(2), 2009.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from tfdist_ext._src.collectives.arithmetic import ROUNDED_SUM, accumulator_dtype, quietly
from tfdist_ext._src.collectives.message import Message
from tfdist_ext._src.collectives.transport.framing import ProtocolViolation
from tfdist_ext._src.collectives.trees import Node

# The `hop` of a message: a partial sum in the dtype of the buffer or of the accumulator, or a result.
_NARROW, _WIDE, _FINAL = range(3)


class Chunk(NamedTuple):
    """A range of the buffer, and this rank's neighbors in its trees.

    Attributes:
        start: The first index.
        stop: The index after the last.
        up: The tree that sums it, or None if the root has the result already.
        down: The tree that distributes the result, or None if only the root needs it.
    """

    start: int
    stop: int
    up: Node | None
    down: Node | None


class _Sum:
    """A partial sum, and the children that it lacks, in order."""

    def __init__(self, total: np.ndarray, node: Node):
        self.total = total
        self.lacking = [*node.local_children, *node.remote_children]
        self.arrived: dict[int, np.ndarray] = {}


class TreeSum:
    """The state machine of one rank; see `message.Collective`.

    Args:
        rank: This rank.
        host_of_rank: See `Hosts`.
        buffer: A contiguous vector, which is changed in place.
        chunks: By the number that all ranks give them, in the order in which this rank starts them.
        reduction: See `ProcessGroup.submit_all_reduce`.
    """

    def __init__(
        self,
        rank: int,
        host_of_rank: tuple[int, ...],
        buffer: np.ndarray,
        chunks: Mapping[int, Chunk],
        reduction: str = "sum",
    ):
        self._rank, self._host_of_rank, self._buffer = rank, host_of_rank, buffer
        self._chunks, self._reduction = chunks, reduction
        self._accumulator = accumulator_dtype(buffer.dtype)
        self._sums = {n: _Sum(buffer[c.start : c.stop], c.up) for n, c in chunks.items() if c.up is not None}
        self._awaited = {n for n, c in chunks.items() if c.down is not None and c.down.parent is not None}

    @property
    def done(self) -> bool:
        """Whether every chunk has been passed on, and is final here if it has to be."""
        return not self._sums and not self._awaited

    @property
    def missing(self) -> set[int]:
        """All other ranks until done, since the neighbors relay what they contribute."""
        return set() if self.done else set(range(len(self._host_of_rank))) - {self._rank}

    def start(self) -> list[Message]:
        """Sends the chunks that need nothing from others."""
        messages = []
        for number, chunk in self._chunks.items():
            if chunk.up is not None:
                messages += self._advance(number)
            elif number not in self._awaited:
                messages += self._distribute(number, self._buffer[chunk.start : chunk.stop], borrowed=True)
        return messages

    def receive(self, message: Message) -> list[Message]:
        """Adds or stores one chunk, and passes it on."""
        peer, number = message.peer, message.piece
        partial, chunk = self._sums.get(number), self._chunks.get(number)
        if message.hop < _FINAL and partial and peer in partial.lacking and peer not in partial.arrived:
            dtype = self._accumulator if message.hop == _WIDE else self._buffer.dtype
            partial.arrived[peer] = _values(message.payload, dtype, partial.total.size)
            return self._advance(number)
        is_due = message.hop == _FINAL and number in self._awaited and partial is None
        if not (is_due and chunk and chunk.down and chunk.down.parent == peer):
            raise ProtocolViolation(f"a message out of place, or twice (hop {message.hop}, chunk {number})")
        own = self._buffer[chunk.start : chunk.stop]
        own[:] = _values(message.payload, own.dtype, own.size)
        self._awaited.remove(number)
        # The received memory is passed on, because the buffer belongs to the caller as soon as this rank is done.
        return self._distribute(number, message.payload, borrowed=False)

    def result(self) -> np.ndarray:
        """The buffer."""
        return self._buffer

    def _advance(self, number: int) -> list[Message]:
        partial, chunk = self._sums[number], self._chunks[number]
        while partial.lacking and partial.lacking[0] in partial.arrived:
            values, total = partial.arrived.pop(partial.lacking.pop(0)), partial.total
            with quietly():
                out = total if total.dtype == self._accumulator else None
                partial.total = np.add(total, values, out=out, dtype=self._accumulator)
        if partial.lacking:
            return []
        del self._sums[number]
        assert chunk.up is not None
        total, parent = partial.total, chunk.up.parent
        if parent is not None:
            # A chunk that is sent from the buffer is overwritten only by its result, which exists once it has left.
            total = self._for_parent(total, parent, chunk.up)
            return [Message(parent, total, _NARROW if total.dtype == self._buffer.dtype else _WIDE, number)]
        own = self._buffer[chunk.start : chunk.stop]
        if self._reduction == "mean" or total.dtype != own.dtype:
            with quietly():
                own[:] = total / len(self._host_of_rank) if self._reduction == "mean" else total
        return self._distribute(number, own, borrowed=True)

    def _for_parent(self, total: np.ndarray, parent: int, node: Node) -> np.ndarray:
        leaves_host = self._host_of_rank[parent] != self._host_of_rank[self._rank]
        if self._reduction == ROUNDED_SUM and leaves_host and not node.remote_children:
            with quietly():
                return total.astype(self._buffer.dtype, copy=False)
        return total

    def _distribute(self, number: int, payload: Any, borrowed: bool) -> list[Message]:
        node = self._chunks[number].down
        children = () if node is None else (*node.remote_children, *node.local_children)
        return [Message(child, payload, _FINAL, number, borrowed) for child in children]


def _values(payload: Any, dtype: np.dtype, length: int) -> np.ndarray:
    if memoryview(payload).nbytes != length * dtype.itemsize:
        raise ProtocolViolation(f"a chunk of {memoryview(payload).nbytes} bytes in place of {length} {dtype}")
    return np.frombuffer(payload, dtype, length)
