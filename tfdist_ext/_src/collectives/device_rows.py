"""All-gathers the rows of sparse gradients with TensorFlow's collectives, without a copy to the host."""

from __future__ import annotations

import math
from collections.abc import Sequence

import tensorflow as tf

from tfdist_ext._src.base import compat

# All iterations of a loop share an instance of a collective, which is tied to its first shape. So buffers are padded
# to one of these lengths, by 12.5% at most, and each length has its own instance.
_LENGTHS = [*(eighths << shift for shift in range(3, 28) for eighths in range(8, 16)), 2**31 - 1]


def round_up(count: tf.Tensor, lengths: Sequence[int]) -> tuple[tf.Tensor, tf.Tensor]:
    """Returns the first of some ascending lengths that holds an int32 count, and its position. Runs on the host."""
    with tf.device("/device:CPU:0"):
        position = tf.searchsorted(tf.constant(lengths), tf.reshape(count, [1]))[0]
        return tf.gather(lengths, position), position


def gather(
    operations: tf.distribute.CrossDeviceOps,
    options: compat.CommunicationOptions,
    per_replica: Sequence[Sequence[tf.IndexedSlices]],
    devices: Sequence[str],
) -> list[list[tf.IndexedSlices]]:
    """Concatenates sparse values over all replicas, with one collective for the sizes and one for each dtype.

    Args:
        operations: TensorFlow's collectives.
        options: Their options.
        per_replica: For each value, the rows of each local replica. They have a static shape and a float dtype.
        devices: The device of each local replica.

    Returns:
        For each value, the same rows in the same order on each local device.
    """
    if not per_replica:
        return []
    own = []
    for device, values in zip(devices, zip(*per_replica, strict=True), strict=True):
        with tf.device(device):
            own.append(tf.stack([tf.size(value.indices, tf.int64) for value in values])[None])
    counts = compat.launch_collective(operations, tf.raw_ops.CollectiveGatherV2, own, options)
    with tf.device("/device:CPU:0"):
        longest = tf.unstack(tf.cast(tf.reduce_max(counts[0], 0), tf.int32), len(per_replica))
    tensors = [[part.values for part in parts] for parts in per_replica]
    for parts in per_replica:
        tensors.append([])
        for part, device in zip(parts, devices, strict=True):
            with tf.device(device):
                # The GPU kernel that splits int64 works in host memory.
                tensors[-1].append(tf.bitcast(tf.cast(part.indices, tf.int64), tf.float64))
    gathered: dict[int, list[tf.Tensor]] = {}
    for dtype in dict.fromkeys(parts[0].dtype for parts in tensors):
        same = [index for index, parts in enumerate(tensors) if parts[0].dtype == dtype]
        lengths = [longest[index % len(per_replica)] for index in same]
        padded = _gather_padded(operations, options, [tensors[i] for i in same], lengths, devices)
        gathered.update(zip(same, padded, strict=True))
    results: list[list[tf.IndexedSlices]] = [[] for _ in per_replica]
    for index, parts in enumerate(per_replica):
        for local, (part, device) in enumerate(zip(parts, devices, strict=True)):
            with tf.device(device):
                is_kept = tf.range(tf.cast(longest[index], tf.int64)) < counts[local][:, index, None]
                kept = tf.reshape(tf.where(tf.reshape(is_kept, [-1])), [-1])
                rows = tf.gather(gathered[index][local], kept)
                ids = tf.gather(tf.bitcast(gathered[len(per_replica) + index][local], tf.int64), kept)
                results[index].append(
                    tf.IndexedSlices(rows, tf.cast(ids, part.indices.dtype), part.dense_shape)
                )
    return results


def _gather_padded(
    operations: tf.distribute.CrossDeviceOps,
    options: compat.CommunicationOptions,
    tensors: Sequence[Sequence[tf.Tensor]],
    lengths: Sequence[tf.Tensor],
    devices: Sequence[str],
) -> list[list[tf.Tensor]]:
    """Concatenates tensors of one dtype over all replicas, each after it has been padded to a length."""
    shapes, dtype = [parts[0].shape[1:].as_list() for parts in tensors], tensors[0][0].dtype
    with tf.device("/device:CPU:0"):
        sizes = [length * math.prod(shape) for length, shape in zip(lengths, shapes, strict=True)]
        used = tf.add_n(sizes)
        total, position = round_up(used, _LENGTHS)
        key = compat.fixed_instance_key("gather", dtype.name) + position
    buffers = []
    for device, parts in zip(devices, zip(*tensors, strict=True), strict=True):
        with tf.device(device):
            pieces = []
            for part, size in zip(parts, sizes, strict=True):
                pieces += [tf.reshape(part, [-1]), tf.zeros([size - tf.size(part)], dtype)]
            buffers.append(tf.concat([*pieces, tf.zeros([total - used], dtype)], 0)[None])
    wholes = compat.launch_collective(
        operations, tf.raw_ops.CollectiveGatherV2, buffers, options, [key] * len(devices)
    )
    results: list[list[tf.Tensor]] = [[] for _ in tensors]
    for device, whole in zip(devices, wholes, strict=True):
        with tf.device(device):
            pieces = tf.split(whole, tf.stack([*sizes, total - used]), 1, len(sizes) + 1)
            for result, piece, length, shape in zip(results, pieces, lengths, shapes, strict=False):
                result.append(tf.reshape(piece, [tf.shape(whole)[0] * length, *shape]))
    return results
