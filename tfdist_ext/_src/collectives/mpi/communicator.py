"""Maps the collectives of a process group to MPI's, over NumPy buffers."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from tfdist_ext._src.cluster.lifecycle.mpi_session import Session
from tfdist_ext._src.collectives.arithmetic import accumulator_dtype, quietly
from tfdist_ext._src.collectives.buffer_pool import BufferPool

if TYPE_CHECKING:
    from mpi4py import MPI

# Before MPI 4, counts and offsets have 32 bits. The limit also bounds temporary memory.
WINDOW_BYTES = 64 << 20
# MPICH's MPI_Iallgatherv cuts all segments into pieces as small as the shortest one, and takes quadratic time in their
# number. Segments that differ by more than this are broadcast instead.
_UNEVEN_BYTES = 64 << 10
# Open MPI's MPI_Ireduce_scatter sums the whole buffer on rank 0. It is used only up to this size, where its few
# messages matter more than their bytes.
SMALL_SUM_BYTES = 32 << 10

_ByRank = Sequence[np.ndarray] | Mapping[int, np.ndarray]


class Communicator:
    """An MPI communicator. All methods run on the session's thread, and return when this rank has its result.

    Attributes:
        num_completed: The requests completed so far, as a sign of progress.
    """

    def __init__(self, session: Session, ranks: MPI.Intracomm):
        self.num_completed = 0
        self._session, self._ranks = session, ranks
        self._rank, self._size = ranks.rank, ranks.size
        self._peers = [(self._rank + offset) % self._size for offset in range(1, self._size)]
        self._buffers = BufferPool(max_buffers_of_a_size=1)

    def among(self, ranks: Sequence[int]) -> Communicator:
        """Returns the communicator of some ranks, which must all call this."""
        return Communicator(self._session, self._ranks.Create_group(self._ranks.group.Incl(ranks)))

    def compare(self, number: int, flag: bool) -> tuple[bool, bool]:
        """Returns whether all ranks passed the same 63-bit number, and the OR of their flags."""
        extremes, mpi = np.array([number, -number, flag], np.int64), self._session.mpi
        self._session.wait(self._ranks.Iallreduce(mpi.IN_PLACE, extremes, mpi.MAX), extremes)
        self.num_completed += 1
        return extremes[0] == -extremes[1], bool(extremes[2])

    def confirm_delivery(self) -> None:
        """Returns once all ranks have their results, if this rank may otherwise leave data in the library.

        Nothing calls MPI between operations. A rank that went on to wait for a peer over the group's own connections
        would never send what that peer still needs.
        """
        if self._session.may_hold_sends:
            # The same messages as in `compare`, so their connections exist and are drained.
            mpi, nothing = self._session.mpi, np.zeros(3, np.int64)
            self._wait(self._ranks.Iallreduce(mpi.IN_PLACE, nothing, mpi.MAX), nothing)

    def all_reduce(self, buffer: np.ndarray, divisor: int = 1) -> np.ndarray:
        """Sums a vector in place.

        One rank sums each element, because MPI_Allreduce does not guarantee the same bits on all ranks.
        """
        for window in _windows(buffer):
            bounds = [rank * window.size // self._size for rank in range(self._size + 1)]
            self.reduce_scatter(window, bounds, divisor)
            self.gather_segments(window, bounds)
        return buffer

    def reduce_scatter(self, buffer: np.ndarray, bounds: Sequence[int], divisor: int = 1) -> np.ndarray:
        """Sums `buffer[bounds[r]:bounds[r + 1]]` on rank r, in place."""
        segments = np.split(buffer, bounds[1:-1])
        if 0 < buffer.nbytes <= SMALL_SUM_BYTES and accumulator_dtype(buffer.dtype) == buffer.dtype:
            own = segments[self._rank]
            total = np.empty_like(own)
            self._wait(self._ranks.Ireduce_scatter(buffer, total, list(map(len, segments))), buffer, total)
            with quietly():
                own[:] = total if divisor == 1 else total / divisor
            return buffer
        length = max(1, WINDOW_BYTES // buffer.itemsize // self._size)
        for start in range(0, max(map(len, segments)), length):
            self._sum_pieces([segment[start : start + length] for segment in segments], divisor)
        return buffer

    def _sum_pieces(self, pieces: Sequence[np.ndarray], divisor: int) -> None:
        """Sends each rank its piece, and adds those that arrive. 16-bit values are added in float32."""
        own = pieces[self._rank]
        parts = self._buffers.take((self._size - 1) * own.size, own.dtype).reshape(self._size - 1, own.size)
        self._exchange(dict(zip(self._peers, parts, strict=True)), pieces)
        total = own.astype(accumulator_dtype(own.dtype), copy=False)
        with quietly():
            for part in parts:
                np.add(total, part, out=total, dtype=total.dtype)
            if divisor != 1:
                total /= divisor
            if total is not own:
                own[:] = total

    def gather_segments(self, buffer: np.ndarray, bounds: Sequence[int]) -> np.ndarray:
        """Copies `buffer[bounds[r]:bounds[r + 1]]` from rank r to all others."""
        for window, counts, starts in _segments(
            _bytes(buffer), [bound * buffer.itemsize for bound in bounds]
        ):
            if max(counts) <= 2 * min(counts) + _UNEVEN_BYTES:
                requests = [self._ranks.Iallgatherv(self._session.mpi.IN_PLACE, [window, (counts, starts)])]
            else:
                parts = enumerate(np.split(window, starts[1:]))
                requests = [self._ranks.Ibcast(part, root) for root, part in parts if part.size]
            for request in requests:
                self._wait(request, requests, window)
        return buffer

    def all_gather(self, array: np.ndarray) -> list[np.ndarray]:
        """Returns the arrays of all ranks, whose first dimensions may differ."""
        lengths = np.full(self._size, len(array), np.int64)
        self._wait(self._ranks.Iallgather(self._session.mpi.IN_PLACE, lengths), lengths)
        rows = [0, *itertools.accumulate(lengths.tolist())]
        whole = np.empty((rows[-1], *array.shape[1:]), array.dtype)
        parts = np.split(whole, rows[1:-1])
        parts[self._rank][...] = array
        self.gather_segments(whole, [row * whole[:1].size for row in rows])
        return parts

    def all_gather_bytes(self, payload: bytes) -> list[bytes]:
        """Returns the byte strings of all ranks."""
        return [part.tobytes() for part in self.all_gather(np.frombuffer(payload, np.uint8))]

    def all_to_all(self, arrays: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Sends each rank its vector, and returns those that it received. MPI_Alltoallv would need copies."""
        own = np.array([len(array) for array in arrays], np.int64)
        lengths = np.empty_like(own)
        self._wait(self._ranks.Ialltoall(own, lengths), own, lengths)
        received = [np.empty(length, arrays[0].dtype) for length in lengths]
        received[self._rank][:] = arrays[self._rank]
        self._exchange(received, arrays)
        return received

    def _exchange(self, received: _ByRank, sent: _ByRank) -> None:
        requests = [
            transfer(window, peer)
            for transfer, vectors in ((self._ranks.Irecv, received), (self._ranks.Isend, sent))
            for peer in self._peers
            for window in _windows(_bytes(vectors[peer]))
        ]
        for request in requests:
            self._wait(request, requests)

    def broadcast(self, array: np.ndarray, root: int) -> np.ndarray:
        """Overwrites the array with that of the root."""
        for window in _windows(_bytes(array)):
            self._wait(self._ranks.Ibcast(window, root), window)
        return array

    def _wait(self, request: MPI.Request, *buffers: object) -> None:
        self._session.wait(request, *buffers, all_have_joined=True)
        self.num_completed += 1


def _bytes(array: np.ndarray) -> np.ndarray:
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8)


def _windows(vector: np.ndarray) -> list[np.ndarray]:
    length = WINDOW_BYTES // vector.itemsize
    return [vector[start : start + length] for start in range(0, vector.size, length)]


def _segments(vector: np.ndarray, bounds: Sequence[int]) -> Iterator[tuple[np.ndarray, list[int], list[int]]]:
    """Yields each window with the lengths and offsets of the ranks' segments in it."""
    start = 0
    for window in _windows(vector):
        within = [min(max(bound - start, 0), window.size) for bound in bounds]
        yield window, [end - begin for begin, end in itertools.pairwise(within)], within[:-1]
        start += window.size
