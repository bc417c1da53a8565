"""Selects the algorithm of each collective from the hosts of the group and the size of the data.

The choice determines the order of additions, and thus the bits of a sum. It therefore never depends on a measurement at
run time. `benchmarks.hosts --parts algorithms` compares the choices.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence
from typing import Any

import numpy as np

from tfdist_ext._src.collectives import circulant, trees
from tfdist_ext._src.collectives.arithmetic import ROUNDED_SUM
from tfdist_ext._src.collectives.direct import DirectAllReduce
from tfdist_ext._src.collectives.exchange import AllGather, Barrier, Broadcast
from tfdist_ext._src.collectives.hosts import Hosts
from tfdist_ext._src.collectives.message import Collective
from tfdist_ext._src.collectives.sized_gather import SizedGather
from tfdist_ext._src.collectives.transport import topology
from tfdist_ext._src.collectives.tree_sum import Chunk, TreeSum

# Sending this many bytes between hosts costs about as much as one more message or hop.
_MESSAGE_BYTES = 32 << 10
# Between hosts, a segment is cut into this many chunks for pipelining, unless they would be smaller than this.
_PIPELINE_DEPTH, _PIPELINE_BYTES = 4, 512 << 10
# A star has the fewest hops. But it connects all pairs of hosts, and its flows compete unless the segments are short.
_MOST_HOSTS_IN_STAR, _STAR_BYTES = 16, 96 << 10
# A ring of many hosts keeps the links full only if a segment takes long compared with a hop.
_RING_BYTES = 512 << 10

# The root, start and stop of each chunk.
_Cuts = Sequence[tuple[int, int, int]]


def for_group(rank: int, hosts: Hosts, chunk_bytes: int, direct_threshold_bytes: int) -> Algorithms:
    """Returns the algorithms of one rank; see `ProcessGroup.connect` for the arguments."""
    kind = AcrossHosts if hosts.count > 1 else Algorithms
    return kind(rank, hosts, chunk_bytes, direct_threshold_bytes)


class Algorithms:
    """Creates the state machines of a group whose ranks are equally close to each other.

    A small group uses direct exchanges and a ring. A large one uses a logarithmic number of rounds.
    """

    def __init__(self, rank: int, hosts: Hosts, chunk_bytes: int, direct_threshold_bytes: int):
        self._rank, self._hosts, self._size = rank, hosts, len(hosts.of_rank)
        self._chunk_bytes, self._direct_threshold_bytes = chunk_bytes, direct_threshold_bytes
        self._is_large = topology.is_large(self._size)

    def all_reduce(self, buffer: np.ndarray, reduction: str) -> Collective:
        """Reduces a buffer in place."""
        rank, size, chunk_bytes = self._rank, self._size, self._chunk_bytes
        # Trees send no messages for an empty buffer, so they would not detect a missing task.
        if buffer.size and not self._is_small(buffer.nbytes):
            return self._large_sum(buffer, reduction)
        if self._is_large:
            return circulant.LogSmallSum(rank, size, buffer, reduction=reduction, chunk_bytes=chunk_bytes)
        return DirectAllReduce(rank, size, buffer, reduction=reduction)

    def half(self, buffer: np.ndarray, bounds: Sequence[int], reduction: str | None) -> Collective:
        """Runs the reduce-scatter of an all-reduce, or its all-gather if `reduction` is None."""
        return self._segments(buffer, bounds, reduction, gathers=reduction is None)

    def all_gather(self, array: np.ndarray) -> Collective:
        """Collects arrays whose first dimensions may differ."""
        kind = circulant.LogGatherArrays if self._is_large else AllGather
        return kind(self._rank, self._size, array, chunk_bytes=self._chunk_bytes)

    def all_gather_bytes(self, data: np.ndarray) -> Collective:
        """Collects byte strings."""
        kind = circulant.LogGather if self._is_large else _AllGatherBytes
        return kind(self._rank, self._size, data, chunk_bytes=self._chunk_bytes)

    def broadcast(self, array: np.ndarray, root: int) -> Collective:
        """Overwrites an array with that of the root."""
        parents = _parents(trees.Trees(self._hosts, trees.binary, trees.binary), root)
        return Broadcast(self._rank, parents, array, chunk_bytes=self._chunk_bytes)

    def barrier(self) -> Collective:
        """Waits for all ranks."""
        return (circulant.LogBarrier if self._is_large else Barrier)(self._rank, self._size)

    def _is_small(self, num_bytes: int) -> bool:
        """Returns whether every rank should receive and add the buffers of all others."""
        return num_bytes * (self._size - 1) <= self._direct_threshold_bytes

    def _large_sum(self, buffer: np.ndarray, reduction: str) -> Collective:
        return self._segments(buffer, _even(buffer.size, self._size), reduction, gathers=True)

    def _segments(
        self, buffer: np.ndarray, bounds: Sequence[int], reduction: str | None, gathers: bool
    ) -> Collective:
        if self._is_large:
            return circulant.LogSum(
                self._rank,
                buffer,
                bounds,
                reduction=reduction,
                gathers=gathers,
                chunk_bytes=self._chunk_bytes,
            )
        length = max(1, self._chunk_bytes // buffer.itemsize)
        cuts = [
            (root, start, min(start + length, bounds[root + 1]))
            for root in range(self._size)
            for start in range(bounds[root], bounds[root + 1], length)
        ]
        return self._tree_sum(
            trees.Trees(self._hosts, trees.chain, trees.chain), buffer, cuts, reduction, gathers
        )

    def _tree_sum(
        self, family: trees.Trees, buffer: np.ndarray, cuts: _Cuts, reduction: str | None, gathers: bool
    ) -> Collective:
        chunks = _chunks(family, self._rank, tuple(cuts), reduction is not None, gathers)
        return TreeSum(self._rank, self._hosts.of_rank, buffer, chunks, reduction or "sum")


class AcrossHosts(Algorithms):
    """Creates the state machines of a group on several hosts. Data crosses a link once per host, unless it is tiny."""

    def half(self, buffer: np.ndarray, bounds: Sequence[int], reduction: str | None) -> Collective:
        """See `Algorithms`."""
        across = self._shape(buffer.nbytes, reduction)
        if self._prefers_rounds(across):
            return super().half(buffer, bounds, reduction)
        cuts = [
            (root, bounds[root] + start, bounds[root] + stop)
            for root in range(self._size)
            for start, stop in self._pieces(bounds[root + 1] - bounds[root], buffer.itemsize)
        ]
        return self._tree_sum(self._trees(across), buffer, cuts, reduction, gathers=reduction is None)

    def all_gather(self, array: np.ndarray) -> Collective:
        """See `Algorithms`."""
        if self._hosts.most_members == 1:
            return super().all_gather(array)
        return self._sized_gather(SizedGather, array)

    def all_gather_bytes(self, data: np.ndarray) -> Collective:
        """See `Algorithms`."""
        if self._hosts.most_members == 1:
            return super().all_gather_bytes(data)
        return self._sized_gather(_SizedGatherBytes, data)

    def broadcast(self, array: np.ndarray, root: int) -> Collective:
        """See `Algorithms`. A large array follows a chain of hosts, in chunks that are small beside it."""
        count = self._hosts.count
        across = trees.chain if array.nbytes >= 4 * count * _MESSAGE_BYTES else trees.binary
        chunk_bytes = min(self._chunk_bytes, max(2 * _MESSAGE_BYTES, array.nbytes // (16 * count)))
        parents = _parents(trees.Trees(self._hosts, across, trees.binary), root)
        return Broadcast(self._rank, parents, array, chunk_bytes=chunk_bytes)

    def _sized_gather(self, kind: type[SizedGather], array: np.ndarray) -> Collective:
        inline_bytes = _MESSAGE_BYTES // (self._size * self._hosts.most_members)
        gather_segments = functools.partial(self.half, reduction=None)
        return kind(self._rank, self._size, array, super().all_gather_bytes, gather_segments, inline_bytes)

    def _is_small(self, num_bytes: int) -> bool:
        count, most = self._hosts.count, self._hosts.most_members
        if self._is_large and most > 1:  # Each round would cross the links; a tree does so twice.
            return False
        needless_copies = most * (self._size - most) - 2 * (count - 1) / count
        return super()._is_small(num_bytes) and num_bytes * needless_copies <= _MESSAGE_BYTES

    def _shape(self, num_bytes: int, reduction: str | None) -> trees.Shape:
        """Returns the shape of the trees across the hosts."""
        count, segment_bytes = self._hosts.count, num_bytes / self._hosts.count
        # Only a star never sends a partial sum of several hosts, which needs 32 bits.
        if count <= _MOST_HOSTS_IN_STAR and (reduction == ROUNDED_SUM or segment_bytes < _STAR_BYTES):
            return trees.star
        return trees.binomial if count > _MOST_HOSTS_IN_STAR and segment_bytes < _RING_BYTES else trees.chain

    def _prefers_rounds(self, across: trees.Shape) -> bool:
        """Returns whether `circulant.LogSum` sends the same bytes over each link as the trees, in fewer messages."""
        return across is trees.binomial and self._hosts.most_members == 1

    def _large_sum(self, buffer: np.ndarray, reduction: str) -> Collective:
        across, members = self._shape(buffer.nbytes, reduction), self._hosts.members
        if self._prefers_rounds(across):
            return super()._large_sum(buffer, reduction)
        num_roots = max(1, min(len(members), buffer.nbytes // _MESSAGE_BYTES))
        cuts = []
        for number, (first, last) in enumerate(itertools.pairwise(_even(buffer.size, num_roots))):
            ranks = members[number * len(members) // num_roots]
            for turn, (start, stop) in enumerate(self._pieces(last - first, buffer.itemsize)):
                cuts.append((ranks[(number + turn) % len(ranks)], first + start, first + stop))
        return self._tree_sum(self._trees(across), buffer, cuts, reduction, gathers=True)

    def _trees(self, across: trees.Shape) -> trees.Trees:
        within = trees.binomial if topology.is_large(self._hosts.most_members) else trees.star
        return trees.Trees(self._hosts, across, within)

    def _pieces(self, length: int, item_bytes: int) -> list[tuple[int, int]]:
        """Cuts a segment into equal chunks."""
        num_needed = -(-length // max(1, self._chunk_bytes // item_bytes))
        count = max(num_needed, min(_PIPELINE_DEPTH, length * item_bytes // _PIPELINE_BYTES))
        return list(itertools.pairwise(_even(length, count))) if length else []


def _even(length: int, count: int) -> list[int]:
    return [number * length // count for number in range(count + 1)]


@functools.lru_cache(maxsize=1024)
def _chunks(family: trees.Trees, rank: int, cuts: _Cuts, sums: bool, gathers: bool) -> dict[int, Chunk]:
    """Returns a rank's part in each chunk, beginning with those that the link of its host needs first."""
    hosts = family.hosts
    up = {root: family.node(rank, root, toward_root=True) for root, _, _ in cuts if sums}
    down = {root: family.node(rank, root) for root, _, _ in cuts if gathers}
    turns = [itertools.count() for _ in hosts.members]
    urgency = [
        (next(turns[hosts.of_rank[root]]), (hosts.of_rank[rank] - hosts.of_rank[root] - 1) % hosts.count)
        for root, _, _ in cuts
    ]
    return {
        number: Chunk(start, stop, up.get(root), down.get(root))
        for _, (number, (root, start, stop)) in sorted(zip(urgency, enumerate(cuts), strict=True))
    }


@functools.lru_cache
def _parents(family: trees.Trees, root: int) -> tuple[int | None, ...]:
    return tuple(family.node(rank, root).parent for rank in range(len(family.hosts.of_rank)))


class _AllGatherBytes(AllGather):
    def result(self) -> Any:
        return [array.tobytes() for array in super().result()]


class _SizedGatherBytes(SizedGather):
    def result(self) -> Any:
        return [array.tobytes() for array in super().result()]
