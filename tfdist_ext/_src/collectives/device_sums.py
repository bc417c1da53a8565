"""Sums values of any numeric dtype with TensorFlow's cross-device operations, on the devices of the replicas."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives import buckets, device_rows, local
from tfdist_ext._src.collectives.cross_device import RingAllReduce

Value: TypeAlias = tf.Tensor | tf.IndexedSlices
_PerReplica: TypeAlias = Sequence[Sequence[Value]]
_ALL_REDUCE = functools.partial(tf.raw_ops.CollectiveReduceV2, merge_op="Add", final_op="Id")


def sum_on_devices(
    operations: tf.distribute.CrossDeviceOps,
    options: compat.CommunicationOptions,
    per_replica: _PerReplica,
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
        For each value, the sum on each local device, with the same bits on all. Sparse sums have unique indices.
    """

    def through_host(_: Any, __: Any, values: _PerReplica, ___: Any) -> list[list[Value]]:
        with tf.device(devices[0]):
            return [
                [compat.copy_to_device(total, d) for d in devices] for total in ring.sum_over_replicas(values)
            ]

    def way_of(value: Value) -> Callable[..., list[list[Value]]]:
        if not isinstance(operations, compat.TensorFlowCollectives):
            return _sum_in_batches
        if isinstance(value, tf.IndexedSlices):
            return _sum_rows if can_gather(value) else through_host
        if tf.executing_eagerly():
            return _sum_in_batches
        if value.shape.is_fully_defined():
            return _sum_in_packs
        # All iterations of a loop share one instance of a collective, which TensorFlow ties to its first shape.
        return through_host if compat.is_tracing_loop() else _sum_in_batches

    ways = [way_of(values[0]) for values in per_replica]
    sums: dict[int, list[Value]] = {}
    # Tables come last, because backpropagation reaches them last.
    for way in (_sum_in_packs, _sum_in_batches, _sum_rows, through_host):
        if taken := [index for index, own in enumerate(ways) if own is way]:
            totals = way(operations, options, [per_replica[index] for index in taken], devices)
            sums.update(zip(taken, totals, strict=True))
    compat.allow_calls_from_control_flow()
    return [sums[index] for index in range(len(per_replica))]


def can_gather(value: tf.IndexedSlices) -> bool:
    """Returns whether `gather_on_devices` supports a value."""
    is_static = value.values.shape[1:].is_fully_defined() and value.indices.shape.rank in (1, None)
    return is_static and value.dtype.is_floating and not tf.executing_eagerly()


def gather_on_devices(
    operations: tf.distribute.CrossDeviceOps,
    options: compat.CommunicationOptions,
    per_replica: _PerReplica,
    devices: Sequence[str],
    finish: Callable[[tf.IndexedSlices], tf.IndexedSlices] = lambda rows: rows,
) -> list[list[Value]]:
    """Like `sum_on_devices` for sparse values and TensorFlow's collectives, but leaves repeated rows to `finish`."""
    encoded = [on_each(devices, _encode, values) for values in per_replica]
    gathered = device_rows.gather(operations, options, encoded, devices)
    compat.allow_calls_from_control_flow()
    return [
        on_each(devices, _decode, on_each(devices, finish, rows), values)
        for rows, values in zip(gathered, per_replica, strict=True)
    ]


def _sum_rows(
    operations: tf.distribute.CrossDeviceOps,
    options: compat.CommunicationOptions,
    per_replica: _PerReplica,
    devices: Sequence[str],
) -> list[list[Value]]:
    # The first sum may have any order, because only one replica computes it.
    own = [on_each(devices, local.sum_duplicate_rows, values) for values in per_replica]
    return gather_on_devices(operations, options, own, devices, local.sum_rows_in_order)


def _sum_in_packs(
    operations: tf.distribute.CrossDeviceOps,
    options: compat.CommunicationOptions,
    per_replica: _PerReplica,
    devices: Sequence[str],
) -> list[list[Value]]:
    """Each all-reduce waits only for its own tensors and for the one before, so it can start during backpropagation."""
    shapes, dtypes = [values[0].shape for values in per_replica], [values[0].dtype for values in per_replica]
    sizes = [shape.num_elements() for shape in shapes]
    packs = buckets.plan_packs(
        [dtype.name for dtype in dtypes],
        [size * dtype.size for size, dtype in zip(sizes, dtypes, strict=True)],
        options.bytes_per_pack,
    )

    def join(*parts: tf.Tensor) -> tf.Tensor:
        return tf.concat([tf.reshape(part, [-1]) for part in parts], 0)

    def divide(pack: Sequence[int], total: tf.Tensor) -> list[tf.Tensor]:
        # The GPU kernel that splits int64 works in host memory.
        bits = tf.bitcast(total, tf.float64) if total.dtype == tf.int64 else total
        parts = tf.split(bits, [sizes[index] for index in pack]) if len(pack) > 1 else [bits]
        parts = [part if bits is total else tf.bitcast(part, tf.int64) for part in parts]
        return [tf.reshape(part, shapes[index]) for part, index in zip(parts, pack, strict=True)]

    sums: dict[int, list[Value]] = {}
    for number, pack in enumerate(packs):
        joined = on_each(devices, join, *(per_replica[index] for index in pack))
        # The first pack has a new key, so that TensorFlow raises an error if the workers sum different things.
        key = compat.fixed_instance_key("sum", number, joined[0].dtype.name, joined[0].shape.as_list())
        totals = compat.launch_collective(
            operations,
            _ALL_REDUCE,
            on_each(devices, _encode, joined),
            options,
            [key] * len(devices) if number else None,
        )
        parts = on_each(devices, functools.partial(divide, pack), on_each(devices, _decode, totals, joined))
        sums.update(zip(pack, map(list, zip(*parts, strict=True)), strict=True))
    return [sums[index] for index in range(len(per_replica))]


def _sum_in_batches(
    operations: tf.distribute.CrossDeviceOps,
    options: compat.CommunicationOptions,
    per_replica: _PerReplica,
    devices: Sequence[str],
) -> list[list[Value]]:
    # TensorFlow cannot pack tensors of unknown size, and concatenates those of one call whatever their dtypes.
    options = compat.CommunicationOptions(0, options.timeout_seconds, options.implementation)
    by_dtype: dict[tf.DType, dict[int, compat.PerReplica]] = {}
    for index, values in enumerate(per_replica):
        encoded = on_each(devices, _encode, values)
        by_dtype.setdefault(encoded[0].dtype, {})[index] = compat.PerReplica(encoded)
    sums: dict[int, list[Value]] = {}
    for group in by_dtype.values():
        pairs = [(value, value) for value in group.values()]
        reduced = operations.batch_reduce(tf.distribute.ReduceOp.SUM, pairs, options)
        for index, total in zip(group, reduced, strict=True):
            totals = total.values if isinstance(total, compat.DistributedValues) else [total] * len(devices)
            if isinstance(totals[0], tf.IndexedSlices):
                totals = on_each(devices, local.sum_rows_in_order, totals)
            sums[index] = on_each(devices, _decode, totals, per_replica[index])
    return [sums[index] for index in range(len(per_replica))]


def on_each(devices: Sequence[str], function: Callable[..., Any], *per_replica: Sequence[Any]) -> list[Any]:
    """Calls a function on each device, with that replica's arguments."""
    results = []
    for device, *arguments in zip(devices, *per_replica, strict=True):
        with tf.device(device):
            results.append(function(*arguments))
    return results


def _encode(value: Value) -> Value:
    """Converts a value to a dtype that every implementation supports on GPUs."""
    if isinstance(value, tf.IndexedSlices):
        return tf.IndexedSlices(_encode(value.values), value.indices, value.dense_shape)
    if value.dtype.is_integer:
        # Sums of 32-bit halves are exact in float64 for up to 2**21 replicas.
        wide = tf.cast(value, tf.int64)
        halves = [tf.bitwise.right_shift(wide, 32), tf.bitwise.bitwise_and(wide, 2**32 - 1)]
        return tf.cast(tf.stack(halves, axis=-1), tf.float64)
    if value.dtype.is_complex:
        return tf.stack([tf.math.real(value), tf.math.imag(value)], axis=-1)
    return tf.cast(value, tf.float32) if value.dtype == tf.bfloat16 else tf.identity(value)


def _decode(total: Value, like: Value) -> Value:
    if isinstance(total, tf.IndexedSlices):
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
        high, low = (tf.cast(half, tf.int64) for half in tf.unstack(total, 2, axis=-1))
        total = tf.bitwise.left_shift(high, 32) + low
    return tf.cast(total, dtype)
