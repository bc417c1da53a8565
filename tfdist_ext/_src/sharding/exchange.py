"""Reduce-scatter and all-gather of many tensors with contiguous partitions over the same workers."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np
import tensorflow as tf

from tfdist_ext._src.collectives import buckets
from tfdist_ext._src.collectives.buffer_pool import ALIGNMENT_BYTES, BufferPool
from tfdist_ext._src.collectives.host_ops import HostCollectives, Started
from tfdist_ext._src.sharding import device_exchange, heap
from tfdist_ext._src.sharding.partition import Partition
from tfdist_ext._src.sharding.variable import along, resized

# From this size, memory is returned to the system after use, although it is slower to map it again.
LARGE_BYTES = 64 << 20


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
        # Without padding, the buffer of a single tensor that is divided along its first axis is that tensor.
        self._whole = (
            specs[0] if count == 1 and partitions[0].axis == 0 and _is_by_rank(partitions[0]) else None
        )
        unit = self._dtype.size if self._whole is None else ALIGNMENT_BYTES
        starts, total = buckets.segment_starts(list(map(math.prod, self._shapes)), unit)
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
            reduction = self._host.reduction_of(buffer.dtype)
            future = self._host.group.submit_reduce_scatter(
                buffer, self._bounds, name=name, reduction=reduction
            )
            return future, parts[self._own]

        return self._host.begin(submit, tensors, begins_step)

    def finish_scatter(self, handle: tf.Tensor) -> list[tf.Tensor]:
        """Returns this worker's parts of the sums. They are copies, so that the buffer is free again."""
        parts = self._host.finish_sum(handle, self._specs[self._own])
        with tf.device(parts[0].device):
            return [tf.raw_ops.DeepCopy(x=part) for part in parts]

    def begin_gather(self, own: Sequence[tf.Tensor], name: str) -> tf.Tensor:
        """Starts to send this worker's parts to all others, and returns a handle."""

        def submit(*arrays: np.ndarray) -> Started:
            buffer, parts = self._allocate()
            for part, array in zip(parts[self._own], arrays, strict=True):
                part[...] = array
            results = parts if self._whole is None else [buffer.reshape(self._whole.shape)]
            return self._host.group.submit_gather_segments(buffer, self._bounds, name=name), results

        return self._host.begin(submit, own, is_prefetch=True)

    def finish_gather(self, handle: tf.Tensor) -> list[tf.Tensor]:
        """Returns the whole tensors."""
        if self._whole is not None:
            return self._host.finish_sum(handle, [self._whole])
        return self._joined(self._host.finish_sum(handle, self._specs))

    def scatter_on_devices(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Returns this worker's parts of the sums through TensorFlow's ring, which has no reduce-scatter."""
        assert self._host.on_devices is not None
        (total,) = self._host.on_devices.sum([tf.concat([tf.reshape(tensor, [-1]) for tensor in tensors], 0)])
        sums = tf.split(total, [tensor.shape.num_elements() for tensor in tensors])
        return [
            p.take(tf.reshape(s, t.shape)) for s, t, p in zip(sums, tensors, self._partitions, strict=True)
        ]

    def _joined(self, parts: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        count = len(self._partitions)
        return [tf.concat(parts[index::count], p.axis) for index, p in enumerate(self._partitions)]

    def _allocate(self) -> tuple[np.ndarray, list[np.ndarray]]:
        is_large = self._starts[-1] * self._dtype.size >= LARGE_BYTES
        pool = BufferPool(max_bytes=0) if is_large else self._host.buffers
        buffer, parts = pool.take(self._starts[-1], np.dtype(self._dtype.as_numpy_dtype)), []
        for shape, start, following in zip(self._shapes, self._starts, self._starts[1:], strict=False):
            parts.append(buffer[start : start + math.prod(shape)].reshape(shape))
            buffer[start + parts[-1].size : following] = 0
        return buffer, parts


def _is_by_rank(partition: Partition) -> bool:
    shards = [block.shard for block in partition.layout.blocks]
    return shards == sorted(shards)


def reduce_scatter(
    tensors: Sequence[tf.Tensor], partitions: Sequence[Partition], name: str
) -> list[tf.Tensor]:
    """Returns this worker's part of the sum of each tensor."""
    if partitions and has_nccl(partitions[0].host):
        return device_exchange.reduce_scatter([tensors], partitions)[0]
    plan = _plan(list(map(tf.TensorSpec.from_tensor, tensors)), partitions)
    if _is_on_devices(partitions):
        return _in_order(plan, [bucket.scatter_on_devices([tensors[i] for i in ids]) for ids, bucket in plan])
    started = [(bucket, bucket.begin_scatter([tensors[i] for i in ids], name)) for ids, bucket in plan]
    return _in_order(plan, [bucket.finish_scatter(handle) for bucket, handle in started])


def begin_all_gather(
    parts: Sequence[tf.Tensor], partitions: Sequence[Partition], name: str
) -> Callable[[], list[tf.Tensor]]:
    """Starts to gather the tensors of which this worker has the given parts. The result waits for them."""
    if _is_on_devices(partitions):
        (wholes,) = device_exchange.all_gather([parts], partitions)
        return lambda: wholes
    shapes = [resized(t.shape, p.axis, p.layout.num_rows) for t, p in zip(parts, partitions, strict=True)]
    plan = _plan(list(map(tf.TensorSpec, shapes, [part.dtype for part in parts])), partitions)
    started = [(bucket, bucket.begin_gather([parts[i] for i in indices], name)) for indices, bucket in plan]
    return lambda: _in_order(plan, [bucket.finish_gather(handle) for bucket, handle in started])


def all_gather(parts: Sequence[tf.Tensor], partitions: Sequence[Partition], name: str) -> list[tf.Tensor]:
    """Returns the whole tensors of which this worker has the given parts."""
    wholes = begin_all_gather(parts, partitions, name)()
    num_bytes = sum(math.prod(whole.shape) * whole.dtype.size for whole in wholes)
    if num_bytes >= LARGE_BYTES:
        with tf.control_dependencies(wholes):
            release_freed_memory(partitions[0].host)
    return wholes


def all_gather_to_replicas(
    parts: Sequence[Sequence[tf.Tensor]], partitions: Sequence[Partition], devices: Sequence[str], name: str
) -> list[list[tf.Tensor]]:
    """Like `all_gather`, with the parts and the results of each local replica."""
    if partitions[0].num_local == 1:
        own = parts[0]
    elif _is_on_devices(partitions):
        return device_exchange.all_gather(parts, partitions)
    else:
        own = [tf.concat([of_device[i] for of_device in parts], p.axis) for i, p in enumerate(partitions)]
        partitions = [partition.of_workers() for partition in partitions]
    with tf.device(devices[0]):
        wholes = all_gather(own, partitions, name)
    return [wholes] * len(devices)


def has_nccl(host: HostCollectives) -> bool:
    """Returns whether a group's collectives use NCCL here, which eager code does not."""
    return host.on_devices is not None and host.on_devices.can_scatter and not tf.executing_eagerly()


def release_freed_memory(host: HostCollectives) -> None:
    """Returns the gaps in glibc's heaps to the system. Gathered weights leave so many that they undo the saving."""
    if host.on_devices is None:
        host.call(_trim, [], [tf.TensorSpec([], tf.bool)])


def _trim() -> list[np.bool_]:
    heap.trim()
    return [np.True_]


def _is_on_devices(partitions: Sequence[Partition]) -> bool:
    return bool(partitions) and partitions[0].host.on_devices is not None and not tf.executing_eagerly()


def _in_order(plan: Sequence[tuple[list[int], Bucket]], by_bucket: list[list[tf.Tensor]]) -> list[tf.Tensor]:
    found = dict(zip((i for indices, _ in plan for i in indices), tf.nest.flatten(by_bucket), strict=True))
    return [found[index] for index in range(len(found))]


def _plan(specs: Sequence[tf.TensorSpec], partitions: Sequence[Partition]) -> list[tuple[list[int], Bucket]]:
    return [
        (indices, Bucket([specs[i] for i in indices], [partitions[i] for i in indices]))
        for indices in (partitions[0].host.plan(specs) if specs else ())
    ]
