"""Computes the initial value of one shard without creating the whole table.

Keras' random initializers use the counter-based Philox generator. Starting its counter at the position of a row gives
exactly the values that the row has in the whole table on a CPU, so they do not depend on the number of shards.
"""

from __future__ import annotations

import bisect
import dataclasses
import functools
import inspect
import math
from collections.abc import Callable, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import heap
from tfdist_ext._src.sharding.layout import Partitions, RowLayout
from tfdist_ext._src.sharding.partition import PartitionedInitializer
from tfdist_ext._src.sharding.variable import resized, rows_of_shard, rows_per_chunk

# Smaller tables are initialized whole and then split.
LARGE_TABLE_BYTES = 16 << 20
# glibc can fail to reuse the aligned block of a freed chunk, so that the gaps would grow with the shard.
_CHUNKS_PER_TRIM = 8
# The standard deviation of a unit normal distribution that is truncated at two standard deviations.
_TRUNCATED_STDDEV = 0.87962566103423978

_Rows = Callable[[int, int], tf.Tensor]


@dataclasses.dataclass
class TableInitializer:
    """Carries a layer's sharding options to the strategy, since Keras may create the variable long after `build`."""

    initializer: Callable[..., Any]
    num_shards: int | None
    over_workers: bool
    partitions: Partitions | None = None

    def __call__(self, shape: tuple[int, ...], dtype: str | None = None) -> Any:
        """Returns the whole initial value."""
        return self.initializer(shape, dtype=dtype)


@dataclasses.dataclass(eq=False)
class StackedInitializer:
    """Gives consecutive tables with so many rows the values that each would have as a variable of its own."""

    initializers: Sequence[Callable[..., Any]]
    sizes: Sequence[int]

    def __call__(self, shape: tuple[int, ...], dtype: str) -> tf.Tensor:
        """Returns the whole initial value."""
        whole = InitialValue(self, shape, dtype, "embeddings")
        if whole.is_large and tf.executing_eagerly():  # Concatenating would double the memory.
            return whole.shard(RowLayout.contiguous(shape[:1]), 0)
        pairs = zip(self.initializers, self.sizes, strict=True)
        return tf.concat([tf.cast(one((size, *shape[1:]), dtype=dtype), dtype) for one, size in pairs], 0)


class InitialValue:
    """What a strategy receives as the `initial_value` of a Keras variable.

    Attributes:
        path: The variable's path.
        shape: Its whole shape.
        dtype: Its dtype.
        table: The options of its `ShardedEmbedding`, or None.
        partitioned: How it is divided over workers if it is a model-parallel weight or a sharded slot, or None.
    """

    def __init__(self, initializer: Callable[..., Any], shape: tuple[int, ...], dtype: str, path: str):
        self.partitioned = initializer if isinstance(initializer, PartitionedInitializer) else None
        initializer = initializer if self.partitioned is None else self.partitioned.initializer
        self.table = initializer if isinstance(initializer, TableInitializer) else None
        self._initializer: Any = initializer if self.table is None else self.table.initializer
        self.shape, self.dtype, self.path = shape, tf.as_dtype(dtype), path

    def __call__(self) -> Any:
        """Returns the whole value."""
        return self._initializer(self.shape, dtype=self.dtype.name)

    @property
    def is_large(self) -> bool:
        """Whether no task should create the whole value if the variable is sharded."""
        return math.prod(self.shape) * self.dtype.size >= LARGE_TABLE_BYTES

    @property
    def is_constant(self) -> bool:
        """Whether all elements have one value that does not depend on a seed."""
        return _is_scalar_constant(self._initializer)

    def shard(self, layout: RowLayout, index: int, axis: int = 0) -> tf.Tensor | None:
        """Returns a shard on the current device, or None if the whole value must be created and split. Eager only."""
        shape = resized(self.shape, axis, layout.shard_sizes[index])
        if self.is_constant and (self.is_large or self.partitioned or self.table is None):
            return tf.fill(shape, self._initializer((), self.dtype.name))
        if not self.is_large or (self.partitioned and len(self.shape) != 2) or self._rows is None:
            return None
        shard = tf.raw_ops.Empty(shape=shape, dtype=self.dtype)
        of_rows, own = (RowLayout.contiguous(shape[:1]), 0) if axis and all(shape) else (layout, index)
        chunks = of_rows.blocks_of(own, rows_per_chunk(self.shape, self.dtype))
        for number, (_, start, offset, size) in enumerate(chunks, 1):
            rows = self._rows(start, size)
            rows = rows_of_shard(rows, layout, index, axis) if axis else rows
            shard = tf.raw_ops.InplaceUpdate(x=shard, i=tf.range(offset, offset + size), v=rows)
            if number % _CHUNKS_PER_TRIM == 0:
                heap.trim()
        heap.trim()
        return shard

    @functools.cached_property
    def _rows(self) -> _Rows | None:
        initializer, dtype, rest = self._initializer, self.dtype, self.shape[1:]
        if isinstance(initializer, StackedInitializer):
            return _stacked_rows(initializer, rest, dtype, self.path)
        if dtype in (tf.float16, tf.float32, tf.float64):
            if distribution := distribution_of(initializer, self.shape):
                seed = compat.stateless_seed(initializer.seed)
                return functools.partial(_random_rows, *distribution, seed, rest, dtype)
            if type(initializer) is keras.initializers.Constant:
                whole = np.broadcast_to(initializer.value, self.shape)
                return lambda start, size: tf.cast(whole[start : start + size], dtype)
            if "partition_offset" in inspect.signature(initializer).parameters:
                return self._partition
        logging.warning(
            "The initializer of `%s` cannot be applied in chunks, so the whole table (%.0f MB) is created before it is "
            "sharded. Only memory is affected. Use a uniform, normal, variance scaling or constant initializer of "
            "Keras, or accept `partition_shape` and `partition_offset` in a custom one.",
            *(self.path, math.prod(self.shape) * dtype.size / 1e6),
        )
        return None

    def reader(self) -> _Rows:
        """Returns a function of a first row and a number of rows. It holds the whole value if that is necessary."""
        if self.is_constant:
            return lambda _, size: tf.fill([size, *self.shape[1:]], self._initializer((), self.dtype.name))
        if self.is_large and self._rows is not None:
            return self._rows
        whole = tf.cast(self(), self.dtype)
        return lambda start, size: whole[start : start + size]

    def _partition(self, start: int, size: int) -> tf.Tensor:
        shape, offset = (size, *self.shape[1:]), (start, *[0] * len(self.shape[1:]))
        rows = self._initializer(
            self.shape, dtype=self.dtype.name, partition_shape=shape, partition_offset=offset
        )
        return tf.ensure_shape(tf.convert_to_tensor(rows, self.dtype), shape)


def _stacked_rows(stacked: StackedInitializer, rest: tuple[int, ...], dtype: tf.DType, path: str) -> _Rows:
    bounds = np.cumsum([0, *stacked.sizes]).tolist()

    @functools.lru_cache(maxsize=1)
    def reader(index: int) -> _Rows:
        return InitialValue(
            stacked.initializers[index], (stacked.sizes[index], *rest), dtype.name, path
        ).reader()

    def rows(start: int, size: int) -> tf.Tensor:
        parts = []
        for index in range(bisect.bisect_right(bounds, start) - 1, bisect.bisect_left(bounds, start + size)):
            first, end = max(start, bounds[index]), min(start + size, bounds[index + 1])
            parts.append(reader(index)(first - bounds[index], end - first))
        return tf.concat(parts, 0)

    return rows


def _is_scalar_constant(initializer: Any) -> bool:
    kinds, kind = keras.initializers, type(initializer)
    return kind in (kinds.Zeros, kinds.Ones) or (kind is kinds.Constant and not np.ndim(initializer.value))


def distribution_of(initializer: Any, shape: tuple[int, ...]) -> tuple[str, float, float] | None:
    """Returns the name of a Keras initializer's distribution, with its bounds or its mean and standard deviation."""
    kinds, call = keras.initializers, type(initializer).__call__
    if call is kinds.RandomUniform.__call__:
        found = "uniform", initializer.minval, initializer.maxval
    elif call is kinds.RandomNormal.__call__:
        found = "normal", initializer.mean, initializer.stddev
    elif call is kinds.TruncatedNormal.__call__:
        found = "truncated", initializer.mean, initializer.stddev
    elif (
        call is kinds.VarianceScaling.__call__ and len(shape) == 2 and not vars(initializer).get("input_axes")
    ):
        fan = {"fan_in": shape[0], "fan_out": shape[1], "fan_avg": sum(shape) / 2}[initializer.mode]
        variance = initializer.scale / max(1.0, fan)
        found = {
            "uniform": ("uniform", -math.sqrt(3.0 * variance), math.sqrt(3.0 * variance)),
            "untruncated_normal": ("normal", 0.0, math.sqrt(variance)),
            "truncated_normal": ("truncated", 0.0, math.sqrt(variance) / _TRUNCATED_STDDEV),
        }[initializer.distribution]
    else:
        return None
    return None if np.ndim(found[1]) or np.ndim(found[2]) else found


def _random_rows(
    name: str,
    first: float,
    second: float,
    seed: tf.Tensor,
    rest: tuple[int, ...],
    dtype: tf.DType,
    start: int,
    size: int,
) -> tf.Tensor:
    # One value of the counter gives 128 bits. For rejection sampling, TensorFlow reserves 64 values per element.
    width, per_group = math.prod(rest), 2 if dtype == tf.float64 else 4
    group, skipped = divmod(start * width, per_group)
    advance = group * per_group * 64 if name == "truncated" else group
    key, counter = tf.raw_ops.StatelessRandomGetKeyCounter(seed=seed)
    generate = {
        "uniform": tf.raw_ops.StatelessRandomUniformV2,
        "normal": tf.raw_ops.StatelessRandomNormalV2,
        "truncated": tf.raw_ops.StatelessTruncatedNormalV2,
    }[name]
    values = generate(
        shape=[skipped + size * width],
        key=key,
        counter=counter + tf.constant([advance, 0], tf.uint64),
        alg=tf.random.Algorithm.PHILOX.value,
        dtype=dtype,
    )
    values = tf.reshape(values[skipped:], [size, *rest])
    if name == "uniform":
        return values * (tf.cast(second, dtype) - tf.cast(first, dtype)) + tf.cast(first, dtype)
    return values * second + first
