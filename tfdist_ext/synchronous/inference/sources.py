"""Provides the input of a `LocalStep`, from arrays or from a distributed dataset."""

from __future__ import annotations

import abc
import functools
import zlib
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext.data.replicas.array_batches import ArrayBatches

# Up to this size of a batch's activations, memory is no reason to divide it, and each call has a noticeable cost.
_WHOLE_BATCH_BYTES = 64 << 20


class Source(abc.ABC):
    """The batches of one loop.

    Attributes:
        period: The number of batches after which all workers have had the same amount of work.
        sizes: A checksum of the batch sizes so far, unless the workers have compared their input in advance.
        digests: Likewise, of the examples.
    """

    period = 1
    sizes = digests = 0

    @abc.abstractmethod
    def read(self, iterator: Any, number: int) -> list[tf.Tensor] | None:
        """Returns this worker's part of the next batch, or None if it has none. Raises `OutOfRangeError` at the end."""


class PipelineSource(Source):
    """Takes the parts as a distributed dataset divides them."""

    def read(self, iterator: Any, number: int) -> list[tf.Tensor]:
        """See `Source`."""
        element = tf.nest.flatten(iterator.next_element(), expand_composites=True)
        *rows, digest = element[-1].numpy().tolist()
        self.sizes = zlib.crc32(b"%d " % sum(rows), self.sizes)
        self.digests = zlib.crc32(b"%d " % digest, self.digests)
        return element


class ArraySource(Source):
    """Gives small batches to the workers in turn. Large ones, and the last few, are divided among all replicas."""

    def __init__(self, arrays: ArrayBatches, extended: Any, bytes_per_example: float):
        self._arrays, self._replica_ids = arrays, extended.local_replica_ids
        self._num_workers, self._num_whole = extended.num_workers, 0
        if bytes_per_example * arrays.batch_size <= _WHOLE_BATCH_BYTES:
            self.period = self._num_workers
            self._num_whole = arrays.num_examples // (arrays.batch_size * self.period) * self.period

    def read(self, iterator: Any, number: int) -> list[tf.Tensor] | None:
        """See `Source`."""
        if number >= self._arrays.num_batches:
            raise tf.errors.OutOfRangeError(None, None, "End of sequence")
        start, size = self._arrays.bounds(number)
        worker = number % self._num_workers if number < self._num_whole else None
        rows = rows_of_replicas(size, self._num_workers, len(self._replica_ids), worker)
        if not any(rows[replica] for replica in self._replica_ids):
            return None
        parts = (self._arrays.tensors(start + sum(rows[:one]), rows[one]) for one in self._replica_ids)
        return [*(tensor for part in parts for tensor in part), tf.constant(np.array([*rows, 0], np.int64))]


@functools.lru_cache(maxsize=1024)
def rows_of_replicas(size: int, num_workers: int, num_local: int, worker: int | None) -> tuple[int, ...]:
    """Divides a batch among the replicas of one worker, or of all.

    Example:
        >>> rows_of_replicas(5, num_workers=2, num_local=2, worker=1)
        (0, 3, 0, 2)
    """
    rows = [0] * (num_workers * num_local)
    replicas = range(len(rows)) if worker is None else range(worker, len(rows), num_workers)
    for position, replica in enumerate(replicas):
        rows[replica] = len(range(position, size, len(replicas)))
    return tuple(rows)
