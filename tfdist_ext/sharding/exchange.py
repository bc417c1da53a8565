"""Reduce-scatter and all-gather of many tensors with contiguous partitions over the same workers."""

from __future__ import annotations

import contextlib
import ctypes
import math
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist_ext.collectives import buckets
from tfdist_ext.collectives.host_ops import Started
from tfdist_ext.sharding.partition import Partition
from tfdist_ext.sharding.variable import along, resized

# Smaller gathers leave too little unused memory to be worth releasing.
_MIN_RELEASE_BYTES = 64 << 20


class Bucket:
    """A buffer that holds the first worker's parts of some tensors, then the second worker's, and so on.

    Args:
        specs: The whole tensors, of one dtype.
        partitions: The partition of each.
    """

    def __init__(self, specs: Sequence[tf.TensorSpec], partitions: Sequence[Partition]):
        self._host, self._partitions, self._dtype = partitions[0].host, partitions, specs[0].dtype
        count, rank, size = len(specs), self._host.group.rank, self._host.num_workers
        pairs = list(zip(specs, partitions, strict=True))
        self._shapes = [p.shape_of(spec.shape, worker) for worker in range(size) for spec, p in pairs]
        starts, total = buckets.segment_starts(list(map(math.prod, self._shapes)), self._dtype.size)
        self._starts = [*starts, total]
        self._bounds = self._starts[::count]
        self._own = slice(rank * count, (rank + 1) * count)
        self._specs = [tf.TensorSpec(shape, self._dtype) for shape in self._shapes]

    def begin_scatter(self, tensors: Sequence[tf.Tensor], name: str, begins_step: bool = False) -> tf.Tensor:
        """Starts to sum whole tensors on the owners of their parts, and returns a handle."""

        def submit(*arrays: np.ndarray) -> Started:
            buffer, parts = self._allocate()
            for index, (array, partition) in enumerate(zip(arrays, self._partitions, strict=True)):
                for rank, start, _, size in partition.layout.blocks:
                    parts[rank * len(arrays) + index][...] = array[along(partition.axis, start, size)]
            return self._host.group.submit_reduce_scatter(buffer, self._bounds, name=name), parts[self._own]

        return self._host.begin(submit, tensors, begins_step)

    def finish_scatter(self, handle: tf.Tensor) -> list[tf.Tensor]:
        """Returns this worker's parts of the sums."""
        return self._host.finish_sum(handle, self._specs[self._own])

    def begin_gather(self, own: Sequence[tf.Tensor], name: str) -> tf.Tensor:
        """Starts to send this worker's parts to all others, and returns a handle."""

        def submit(*arrays: np.ndarray) -> Started:
            buffer, parts = self._allocate()
            for part, array in zip(parts[self._own], arrays, strict=True):
                part[...] = array
            return self._host.group.submit_gather_segments(buffer, self._bounds, name=name), parts

        return self._host.begin(submit, own)

    def finish_gather(self, handle: tf.Tensor) -> list[tf.Tensor]:
        """Returns the whole tensors."""
        return self._joined(self._host.finish_sum(handle, self._specs))

    def gather_on_devices(self, own: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Returns the whole tensors through TensorFlow's collectives."""
        assert self._host.on_devices is not None
        flat = self._host.on_devices.gather(tf.concat([tf.reshape(part, [-1]) for part in own], 0))
        parts = tf.split(flat, list(map(math.prod, self._shapes)))
        return self._joined(list(map(tf.reshape, parts, self._shapes)))

    def _joined(self, parts: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        count = len(self._partitions)
        return [tf.concat(parts[index::count], p.axis) for index, p in enumerate(self._partitions)]

    def _allocate(self) -> tuple[np.ndarray, list[np.ndarray]]:
        buffer, parts = self._host.buffers.take(self._starts[-1], np.dtype(self._dtype.as_numpy_dtype)), []
        for shape, start, following in zip(self._shapes, self._starts, self._starts[1:], strict=False):
            parts.append(buffer[start : start + math.prod(shape)].reshape(shape))
            buffer[start + parts[-1].size : following] = 0
        return buffer, parts


def reduce_scatter(
    tensors: Sequence[tf.Tensor], partitions: Sequence[Partition], name: str
) -> list[tf.Tensor]:
    """Returns this worker's part of the sum of each tensor."""
    plan, results = _plan(list(map(tf.TensorSpec.from_tensor, tensors)), partitions), list(tensors)
    handles = [bucket.begin_scatter([tensors[i] for i in indices], name) for indices, bucket in plan]
    for (indices, bucket), handle in zip(plan, handles, strict=True):
        for index, part in zip(indices, bucket.finish_scatter(handle), strict=True):
            results[index] = part
    return results


def all_gather(parts: Sequence[tf.Tensor], partitions: Sequence[Partition], name: str) -> list[tf.Tensor]:
    """Returns the whole tensors of which this worker has the given parts."""
    shapes = [resized(t.shape, p.axis, p.layout.num_rows) for t, p in zip(parts, partitions, strict=True)]
    plan = _plan(list(map(tf.TensorSpec, shapes, [part.dtype for part in parts])), partitions)
    if plan and partitions[0].host.on_devices is not None and not tf.executing_eagerly():
        wholes = [bucket.gather_on_devices([parts[i] for i in indices]) for indices, bucket in plan]
    else:
        handles = [bucket.begin_gather([parts[i] for i in indices], name) for indices, bucket in plan]
        wholes = [bucket.finish_gather(handle) for (_, bucket), handle in zip(plan, handles, strict=True)]
    found = dict(
        zip((index for indices, _ in plan for index in indices), tf.nest.flatten(wholes), strict=True)
    )
    num_bytes = sum(math.prod(shape) * part.dtype.size for shape, part in zip(shapes, parts, strict=True))
    if num_bytes >= _MIN_RELEASE_BYTES and partitions[0].host.on_devices is None:
        with tf.control_dependencies(list(found.values())):
            partitions[0].host.call(_release_freed_memory, [], [tf.TensorSpec([], tf.bool)])
    return [found[index] for index in range(len(parts))]


def _release_freed_memory() -> list[np.bool_]:
    """Gathered weights move in every step. The gaps that they leave in glibc's heaps would undo the memory saving."""
    with contextlib.suppress(AttributeError):  # Neither macOS nor musl has it.
        ctypes.CDLL(None).malloc_trim(0)
    return [np.True_]


def _plan(specs: Sequence[tf.TensorSpec], partitions: Sequence[Partition]) -> list[tuple[list[int], Bucket]]:
    return [
        (indices, Bucket([specs[i] for i in indices], [partitions[i] for i in indices]))
        for indices in (partitions[0].host.plan(specs) if specs else ())
    ]
