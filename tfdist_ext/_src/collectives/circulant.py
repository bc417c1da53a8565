"""Collectives of large groups, in a logarithmic number of rounds.

In each round a rank sends to one peer and receives from another. Their distance is the size of the group, halved and
rounded up once more in each round, so all of these collectives use the same 2 ceil(log2(size)) peers. A
reduce-scatter or a gather sends (size - 1) / size of its data, as a ring does, for any size.

References:
    J. L. Träff, "Optimal, Non-pipelined Reduce-scatter and Allreduce Algorithms", arXiv:2410.14234, 2024.
    J. Bruck et al., "Efficient Algorithms for All-to-all Communications in Multiport Message-passing Systems", 1997.
"""

from __future__ import annotations

import abc
import collections
import itertools
import math
from collections.abc import Generator, Sequence
from typing import Any, NamedTuple

import numpy as np

from tfdist_ext._src.collectives.arithmetic import accumulator_dtype, quietly
from tfdist_ext._src.collectives.message import Message
from tfdist_ext._src.collectives.transport.framing import ProtocolViolation

_NOTHING = np.zeros(0, np.uint8)


class _Round(NamedTuple):
    """Sends chunks to the rank that is `distance` ahead, and receives from the one that is as far behind."""

    distance: int
    chunks: Sequence[np.ndarray]
    borrowed: bool = False


# Yields each round, is sent the chunks received in it, and returns the result.
_Algorithm = Generator[_Round, list[np.ndarray], Any]


def _halvings(size: int) -> list[tuple[int, int]]:
    """Returns the number of blocks that a rank holds before and after each round of a reduce-scatter.

    Example:
        >>> _halvings(5)
        [(5, 3), (3, 2), (2, 1)]
    """
    counts = [size]
    while counts[-1] > 1:
        counts.append(-(-counts[-1] // 2))
    return list(itertools.pairwise(counts))


class _Rounds(abc.ABC):
    """Runs an algorithm on messages that arrive in any order; see `message.Collective`.

    In a message, `hop` is the round, and `piece` is twice the number of the chunk, plus 1 for the last one.
    """

    def __init__(self, rank: int, size: int, chunk_bytes: int):
        self._rank, self._size, self._chunk_bytes = rank, size, chunk_bytes
        self._algorithm: _Algorithm | None = None
        self._round, self._source = -1, -1
        self._received: dict[int, dict[int, Message]] = collections.defaultdict(dict)
        self._num_chunks: dict[int, int] = {}
        self._result: Any = None
        self.done = False

    @property
    def missing(self) -> set[int]:
        """All other ranks until done, since each round relays what many of them contribute."""
        return set() if self.done else set(range(self._size)) - {self._rank}

    def start(self) -> list[Message]:
        """Sends the first round."""
        self._algorithm = self._run()
        return self._next_round(None)

    def receive(self, message: Message) -> list[Message]:
        """Stores a chunk, and runs the rounds that are complete."""
        number, is_last = divmod(message.piece, 2)
        if self.done or message.hop < self._round or number in self._received[message.hop]:
            raise ProtocolViolation(f"a repeated message (round {message.hop}, chunk {number})")
        self._received[message.hop][number] = message
        if is_last:
            self._num_chunks[message.hop] = number + 1
        replies = []
        while not self.done and len(self._received[self._round]) == self._num_chunks.get(self._round):
            chunks = sorted(self._received.pop(self._round).items())
            if any(chunk.peer != self._source or n != i for i, (n, chunk) in enumerate(chunks)):
                raise ProtocolViolation(f"a message out of place (round {self._round})")
            replies += self._next_round([np.frombuffer(chunk.payload, np.uint8) for _, chunk in chunks])
        return replies

    def result(self) -> Any:
        """The value that the algorithm returned."""
        return self._result

    @abc.abstractmethod
    def _run(self) -> _Algorithm:
        """The algorithm."""

    def _next_round(self, received: Any) -> list[Message]:
        assert self._algorithm is not None
        try:
            distance, chunks, borrowed = self._algorithm.send(received)
        except StopIteration as end:
            self._result, self.done = end.value, True
            return []
        self._round += 1
        self._source, target = (self._rank - distance) % self._size, (self._rank + distance) % self._size
        return [
            Message(target, chunk, self._round, 2 * number + (number == len(chunks) - 1), borrowed)
            for number, chunk in enumerate(chunks)
        ]


class LogBarrier(_Rounds):
    """Waits until all ranks have entered."""

    def __init__(self, rank: int, size: int):
        super().__init__(rank, size, chunk_bytes=0)

    def _run(self) -> _Algorithm:
        for _, distance in reversed(_halvings(self._size)):
            yield _Round(-distance, [_NOTHING])


class LogGather(_Rounds):
    """Collects one byte string of any length from each rank; the result is the list of their bytes."""

    def __init__(self, rank: int, size: int, data: np.ndarray, *, chunk_bytes: int):
        super().__init__(rank, size, chunk_bytes)
        self._data = data.reshape(-1).view(np.uint8)

    def _run(self) -> _Algorithm:
        # Of the ranks from this one upward, cyclically. A message is their lengths, followed by their bytes.
        lengths, data = np.array([self._data.size], np.int64), self._data
        for after, before in reversed(_halvings(self._size)):
            count = after - before
            sent = np.concatenate([lengths[:count].view(np.uint8), data[: lengths[:count].sum()]])
            starts = range(0, sent.size, self._chunk_bytes)
            chunks = yield _Round(-before, [sent[start : start + self._chunk_bytes] for start in starts])
            received = np.concatenate(chunks) if len(chunks) > 1 else chunks[0]
            head, body = received[: 8 * count], received[8 * count :]
            if head.size < 8 * count or (more := head.view(np.int64)).min() < 0 or more.sum() != body.size:
                raise ProtocolViolation(f"{received.size} bytes that do not match their lengths")
            lengths, data = np.concatenate([lengths, more]), np.concatenate([data, body])
        return self._finish(
            np.roll(lengths, self._rank), np.roll(data, lengths[self._size - self._rank :].sum())
        )

    def _finish(self, lengths: np.ndarray, data: np.ndarray) -> Any:
        """Returns the result, given the lengths and the concatenated bytes in rank order."""
        whole = data.tobytes()
        return [whole[start:end] for start, end in itertools.pairwise([0, *np.cumsum(lengths).tolist()])]


class LogGatherArrays(LogGather):
    """Collects arrays whose first dimensions may differ."""

    def __init__(self, rank: int, size: int, array: np.ndarray, *, chunk_bytes: int):
        self._like = array
        self._row_bytes = array.itemsize * math.prod(array.shape[1:])
        # Rows without bytes are counted by one byte each.
        data = array if self._row_bytes else np.zeros(len(array), np.uint8)
        super().__init__(rank, size, data, chunk_bytes=chunk_bytes)

    def _finish(self, lengths: np.ndarray, data: np.ndarray) -> list[np.ndarray]:
        rows, rest = np.divmod(lengths, self._row_bytes or 1)
        if rest.any():
            raise ProtocolViolation("an array with an incomplete row")
        values = data.view(self._like.dtype) if self._row_bytes else self._like
        whole = values.reshape(int(rows.sum()), *self._like.shape[1:])
        return [whole[start:end] for start, end in itertools.pairwise([0, *np.cumsum(rows).tolist()])]


class LogSmallSum(LogGather):
    """Gathers a small buffer and adds in rank order, in half the rounds of `LogSum`."""

    def __init__(self, rank: int, size: int, buffer: np.ndarray, *, reduction: str, chunk_bytes: int):
        super().__init__(rank, size, buffer, chunk_bytes=chunk_bytes)
        self._buffer, self._is_mean = buffer, reduction == "mean"

    def _finish(self, lengths: np.ndarray, data: np.ndarray) -> np.ndarray:
        buffer = self._buffer
        if (lengths != buffer.nbytes).any():
            raise ProtocolViolation("a contribution of another length")
        dtype = accumulator_dtype(buffer.dtype)
        rows = data.view(buffer.dtype).reshape(self._size, buffer.size).astype(dtype, copy=False)
        with quietly():
            # Unlike `sum`, this has a defined order.
            total = np.cumsum(rows, axis=0, dtype=dtype, out=rows)[-1]
            buffer[:] = total / self._size if self._is_mean else total
        return buffer


class LogSum(_Rounds):
    """A reduce-scatter unless `reduction` is None, a gather of its segments, or both, in place.

    Rank r owns `bounds[r]` to `bounds[r + 1]`.
    """

    def __init__(
        self,
        rank: int,
        buffer: np.ndarray,
        bounds: Sequence[int],
        *,
        reduction: str | None = "sum",
        gathers: bool = True,
        chunk_bytes: int,
    ):
        super().__init__(rank, len(bounds) - 1, chunk_bytes)
        self._buffer, self._bounds = buffer, bounds
        self._scatters, self._gathers, self._is_mean = reduction is not None, gathers, reduction == "mean"

    def _run(self) -> _Algorithm:
        if self._scatters:
            yield from self._reduce_scatter()
        if self._gathers:
            for after, before in reversed(_halvings(self._size)):
                chunks = yield _Round(-before, self._chunks(self._buffer, 0, after - before), borrowed=True)
                for own, values in _paired(
                    self._chunks(self._buffer, before, after), chunks, self._buffer.dtype
                ):
                    own[:] = values
        return self._buffer

    def _reduce_scatter(self) -> _Algorithm:
        # A sent segment is overwritten only by its final sum, which exists only after the bytes have left.
        sums = self._buffer.astype(accumulator_dtype(self._buffer.dtype), copy=False)
        # The first round carries single values, which are exact in their own dtype.
        source = self._buffer
        for before, after in _halvings(self._size):
            chunks = yield _Round(after, self._chunks(source, after, before))
            with quietly():
                for own, values in _paired(self._chunks(sums, 0, before - after), chunks, source.dtype):
                    np.add(own, values, out=own, dtype=own.dtype)
            source = sums
        owned = slice(self._bounds[self._rank], self._bounds[self._rank + 1])
        with quietly():
            self._buffer[owned] = sums[owned] / self._size if self._is_mean else sums[owned]

    def _chunks(self, values: np.ndarray, first: int, last: int) -> list[np.ndarray]:
        """Returns at least one view, which together cover the segments `rank + first` to `rank + last`, cyclically."""
        first, count = (self._rank + first) % self._size, last - first
        ranges = [(first, min(first + count, self._size)), (0, max(0, first + count - self._size))]
        length = max(1, self._chunk_bytes // self._buffer.itemsize)
        return [
            values[start : min(start + length, self._bounds[end])]
            for begin, end in ranges
            for start in range(self._bounds[begin], self._bounds[end], length)
        ] or [values[:0]]


def _paired(
    places: Sequence[np.ndarray], chunks: Sequence[np.ndarray], dtype: np.dtype
) -> list[tuple[np.ndarray, np.ndarray]]:
    if [place.size * dtype.itemsize for place in places] != [chunk.size for chunk in chunks]:
        raise ProtocolViolation(f"{sum(chunk.size for chunk in chunks)} bytes of an unexpected length")
    return [(place, chunk.view(dtype)) for place, chunk in zip(places, chunks, strict=True)]
