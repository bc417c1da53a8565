"""Selects the algorithm of each collective from the sizes of the group and the data."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import numpy as np

from tfdist_ext.collectives import circulant
from tfdist_ext.collectives.direct import DirectAllReduce
from tfdist_ext.collectives.exchange import AllGather, Barrier
from tfdist_ext.collectives.message import Collective
from tfdist_ext.collectives.ring import RingAllReduce, RingHalf
from tfdist_ext.transport import topology


@functools.lru_cache
def for_group(rank: int, size: int, chunk_bytes: int, direct_threshold_bytes: int) -> Algorithms:
    """Returns the algorithms of one rank; see `ProcessGroup.connect` for the arguments."""
    kind = _Logarithmic if topology.is_large(size) else Algorithms
    return kind(rank, size, chunk_bytes, direct_threshold_bytes)


@dataclasses.dataclass(frozen=True)
class Algorithms:
    """Creates the state machines of a small group: direct exchanges, and a ring for large buffers."""

    rank: int
    size: int
    chunk_bytes: int
    direct_threshold_bytes: int

    def all_reduce(self, buffer: np.ndarray, reduction: str) -> Collective:
        """Reduces a buffer in place."""
        if self._is_small(buffer):
            return DirectAllReduce(self.rank, self.size, buffer, reduction=reduction)
        return RingAllReduce(self.rank, self.size, buffer, reduction=reduction, chunk_bytes=self.chunk_bytes)

    def half(self, buffer: np.ndarray, bounds: Sequence[int], gathers: bool) -> Collective:
        """Runs the reduce-scatter or the all-gather of an all-reduce."""
        return RingHalf(self.rank, buffer, bounds, gathers=gathers, chunk_bytes=self.chunk_bytes)

    def all_gather(self, array: np.ndarray) -> Collective:
        """Collects arrays whose first dimensions may differ."""
        return AllGather(self.rank, self.size, array, chunk_bytes=self.chunk_bytes)

    def all_gather_bytes(self, data: np.ndarray) -> Collective:
        """Collects byte strings."""
        return _AllGatherBytes(self.rank, self.size, data, chunk_bytes=self.chunk_bytes)

    def barrier(self) -> Collective:
        """Waits for all ranks."""
        return Barrier(self.rank, self.size)

    def _is_small(self, buffer: np.ndarray) -> bool:
        # A ring sends no messages for an empty buffer, so it would not detect a missing task.
        return buffer.nbytes * (self.size - 1) <= self.direct_threshold_bytes or buffer.size == 0


class _Logarithmic(Algorithms):
    def all_reduce(self, buffer: np.ndarray, reduction: str) -> Collective:
        if self._is_small(buffer):
            return circulant.LogSmallSum(
                self.rank, self.size, buffer, reduction=reduction, chunk_bytes=self.chunk_bytes
            )
        bounds = [rank * buffer.size // self.size for rank in range(self.size + 1)]
        return circulant.LogSum(self.rank, buffer, bounds, reduction=reduction, chunk_bytes=self.chunk_bytes)

    def half(self, buffer: np.ndarray, bounds: Sequence[int], gathers: bool) -> Collective:
        return circulant.LogSum(
            self.rank, buffer, bounds, scatters=not gathers, gathers=gathers, chunk_bytes=self.chunk_bytes
        )

    def all_gather(self, array: np.ndarray) -> Collective:
        return circulant.LogGatherArrays(self.rank, self.size, array, chunk_bytes=self.chunk_bytes)

    def all_gather_bytes(self, data: np.ndarray) -> Collective:
        return circulant.LogGather(self.rank, self.size, data, chunk_bytes=self.chunk_bytes)

    def barrier(self) -> Collective:
        return circulant.LogBarrier(self.rank, self.size)


class _AllGatherBytes(AllGather):
    def result(self) -> Any:
        return [array.tobytes() for array in super().result()]
