"""Sums values of any numeric dtype with TensorFlow's cross-device operations, on the devices of the replicas."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.collectives import local
from tfdist_ext.collectives.cross_device import RingAllReduce

Value: TypeAlias = tf.Tensor | tf.IndexedSlices


def sum_on_devices(
    operations: tf.distribute.CrossDeviceOps,
    options: compat.CommunicationOptions,
    per_replica: Sequence[Sequence[Value]],
    devices: Sequence[str],
    ring: RingAllReduce,
) -> list[list[Value]]:
    """Sums values over all replicas.

    Args:
        operations: The all-reduce implementation.
        options: Its options.
        per_replica: For each value, the tensors or `tf.IndexedSlices` of the local replicas.
        devices: The device of each local replica.
        ring: Sums the values that `operations` cannot.

    Returns:
        For each value, the sum on each local device. Sparse sums have unique indices.
    """
    sums: dict[int, list[Value]] = {}
    # All iterations of a loop share one instance of a collective, which TensorFlow ties to its first shape.
    is_collective = isinstance(operations, compat.TensorFlowCollectives)
    if is_collective and compat.is_tracing_loop():
        varying = {index: values for index, values in enumerate(per_replica) if _shape_may_vary(values[0])}
        with tf.device(devices[0]):
            for index, total in zip(varying, ring.sum_over_replicas(list(varying.values())), strict=True):
                sums[index] = [compat.copy_to_device(total, device) for device in devices]
    # TensorFlow concatenates the tensors of one call, whatever their dtypes.
    by_dtype: dict[tf.DType, dict[int, compat.PerReplica]] = {}
    for index, values in enumerate(per_replica):
        if index in sums:
            continue
        encoded = [_encode(value, device) for value, device in zip(values, devices, strict=True)]
        if is_collective:
            encoded = list(map(_never_empty, encoded, devices))
        by_dtype.setdefault(encoded[0].dtype, {})[index] = compat.PerReplica(encoded)
    for group in by_dtype.values():
        pairs = [(value, value) for value in group.values()]
        reduced = operations.batch_reduce(tf.distribute.ReduceOp.SUM, pairs, options)
        for index, total in zip(group, reduced, strict=True):
            totals = total.values if isinstance(total, compat.DistributedValues) else [total] * len(devices)
            if is_collective:
                totals = list(map(_without_padding, totals, devices))
            sums[index] = list(map(_decode, totals, per_replica[index], devices))
    compat.allow_calls_from_control_flow()
    return [sums[index] for index in range(len(per_replica))]


def _shape_may_vary(value: Value) -> bool:
    return isinstance(value, tf.IndexedSlices) or not value.shape.is_fully_defined()


def _never_empty(value: Value, device: str) -> Value:
    """Appends a row with index -1 to sparse values: TensorFlow's all-gather crashes if no replica has a row."""
    if not isinstance(value, tf.IndexedSlices):
        return value
    with tf.device(device):
        zeros = tf.zeros(tf.concat([[1], tf.shape(value.values)[1:]], 0), value.dtype)
        rows = tf.concat([value.values, zeros], 0)
        return tf.IndexedSlices(rows, tf.pad(value.indices, [[0, 1]], constant_values=-1), value.dense_shape)


def _without_padding(total: Value, device: str) -> Value:
    if not isinstance(total, tf.IndexedSlices):
        return total
    with tf.device(device):
        kept = tf.where(tf.not_equal(total.indices, -1))[:, 0]
        return tf.IndexedSlices(
            tf.gather(total.values, kept), tf.gather(total.indices, kept), total.dense_shape
        )


def _encode(value: Value, device: str) -> Value:
    """Converts a value to a dtype that every implementation supports on GPUs."""
    with tf.device(device):
        if isinstance(value, tf.IndexedSlices):
            return tf.IndexedSlices(_encode(value.values, device), value.indices, value.dense_shape)
        if value.dtype.is_integer:
            # Sums of 32-bit halves are exact in float64 for up to 2**21 replicas.
            wide = tf.cast(value, tf.int64)
            halves = [tf.bitwise.right_shift(wide, 32), tf.bitwise.bitwise_and(wide, 2**32 - 1)]
            return tf.cast(tf.stack(halves, axis=-1), tf.float64)
        if value.dtype.is_complex:
            return tf.stack([tf.math.real(value), tf.math.imag(value)], axis=-1)
        return tf.cast(value, tf.float32) if value.dtype == tf.bfloat16 else tf.identity(value)


def _decode(total: Value, like: Value, device: str) -> Value:
    with tf.device(device):
        if isinstance(total, tf.IndexedSlices):
            total = local.sum_duplicate_rows(total)
            rows = _to_dtype(total.values, like.dtype)
            rows.set_shape(tf.TensorShape([None]).concatenate(like.values.shape[1:]))
            return tf.IndexedSlices(rows, total.indices, total.dense_shape)
        total = _to_dtype(total, like.dtype)
        total.set_shape(like.shape)
        return total


def _to_dtype(total: tf.Tensor, dtype: tf.DType) -> tf.Tensor:
    if dtype.is_complex:
        return tf.complex(*tf.unstack(total, 2, axis=-1))
    if dtype.is_integer:
        high, low = tf.unstack(tf.cast(total, tf.int64), 2, axis=-1)
        total = tf.bitwise.left_shift(high, 32) + low
    return tf.cast(total, dtype)
