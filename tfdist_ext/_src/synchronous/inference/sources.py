"""Provides the input of a `LocalStep`, from arrays or from a dataset."""

from __future__ import annotations

import abc
import math
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.data.replicas.array_batches import ArrayBatches, as_array
from tfdist_ext._src.synchronous.pacing.pacing import Pace

# Up to this size of a batch's activations, memory is no reason to divide it, and each call has a noticeable cost.
_WHOLE_BATCH_BYTES = 64 << 20


class Source(abc.ABC):
    """The batches of one loop.

    Attributes:
        period: The number of batches after which all workers have had the same amount of work.
        sizes: A checksum of the batch sizes so far, unless the workers have compared their input in advance.
        digests: Likewise, of the examples.
        reads_alone: Whether reading never waits for other workers, who must therefore be told if it fails.
        rows: The number of examples of each replica in the latest batch.
    """

    reads_alone = False
    period = 1
    sizes = digests = 0
    rows: Sequence[int] = ()

    @abc.abstractmethod
    def read(self, iterator: Any, number: int) -> list[tf.Tensor] | None:
        """Returns this worker's part of the next batch, or None if it has none. Raises `OutOfRangeError` at the end."""


class PipelineSource(Source):
    """Takes the parts as a distributed dataset divides them."""

    def read(self, iterator: Any, number: int) -> list[tf.Tensor]:
        """See `Source`."""
        element = tf.nest.flatten(iterator.next_element(), expand_composites=True)
        *self.rows, digest = element[-1].numpy().tolist()
        self.sizes = zlib.crc32(b"%d " % sum(self.rows), self.sizes)
        self.digests = zlib.crc32(b"%d " % digest, self.digests)
        return element


def is_small(batch_size: int, bytes_per_example: float) -> bool:
    """Returns whether one worker may compute a whole batch."""
    return bytes_per_example * batch_size <= _WHOLE_BATCH_BYTES


class _TakingTurns(Source):
    """Gives small batches to the workers in turn. Large ones, and the last few, are divided among all replicas."""

    reads_alone = True

    def __init__(
        self, extended: Any, pace: Pace, bytes_per_example: float, batch_size: int, num_batches: int | None
    ):
        self._replica_ids, self._num_workers, self._pace = (
            extended.local_replica_ids,
            extended.num_workers,
            pace,
        )
        self._bytes_per_example = bytes_per_example
        self._num_whole: float = 0
        if is_small(batch_size, bytes_per_example):
            self.period = self._num_workers
            self._num_whole = math.inf if num_batches is None else num_batches // self.period * self.period

    def _rows(self, number: int, size: int) -> tuple[int, ...]:
        shares = self._pace.shares
        if number < self._num_whole and is_small(size, self._bytes_per_example):
            shares = shares.for_turn(number)
        return shares.rows(size)

    def _element(
        self, rows: tuple[int, ...], cut: Callable[[int, int], list[tf.Tensor]]
    ) -> list[tf.Tensor] | None:
        self.rows = rows
        if not any(rows[replica] for replica in self._replica_ids):
            return None
        parts = (cut(sum(rows[:one]), rows[one]) for one in self._replica_ids)
        return [*(tensor for part in parts for tensor in part), tf.constant(np.array([*rows, 0], np.int64))]


class ArraySource(_TakingTurns):
    """Slices arrays that the workers have compared."""

    def __init__(self, arrays: ArrayBatches, extended: Any, pace: Pace, bytes_per_example: float):
        num_full = arrays.num_examples // arrays.batch_size
        super().__init__(extended, pace, bytes_per_example, arrays.batch_size, num_full)
        self._arrays = arrays

    def read(self, iterator: Any, number: int) -> list[tf.Tensor] | None:
        """See `Source`."""
        if number >= self._arrays.num_batches:
            raise tf.errors.OutOfRangeError(None, None, "End of sequence")
        first, size = self._arrays.bounds(number)
        return self._element(
            self._rows(number, size), lambda start, count: self._arrays.tensors(first + start, count)
        )


class WholeBatchSource(_TakingTurns):
    """Reads every batch of a `WholePass`."""

    def read(self, iterator: Any, number: int) -> list[tf.Tensor] | None:
        """See `Source`."""
        leaves = tf.nest.flatten(iterator.get_next())
        arrays = [as_array(leaf, copies=False) for leaf in leaves]
        size = len(arrays[0])
        self.sizes = zlib.crc32(b"%d " % size, self.sizes)
        for array in arrays if self._num_workers > 1 else ():
            content = (
                b"\0".join(array.flat) if array.dtype == object else array.reshape(-1).view(np.uint8).data
            )
            self.digests = zlib.crc32(content, zlib.crc32(repr(array.shape).encode(), self.digests))
        rows = self._rows(number, size)
        if any(len(array) != size for array in arrays):  # No division is known to preserve the result.
            rows = (size, *[0] * (len(rows) - 1))

        def cut(start: int, count: int) -> list[tf.Tensor]:
            if count == size:
                return leaves
            pairs = zip(arrays, leaves, strict=True)
            return [tf.constant(array[start : start + count], leaf.dtype) for array, leaf in pairs]

        return self._element(rows, cut)
