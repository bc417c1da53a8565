"""Turns raw IDs into uniformly distributed 64-bit keys, and keys into partitions and initial values."""

from __future__ import annotations

import math
from typing import Any, NamedTuple, TypeVar

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import initial_values

# No ID has one of these keys, nor -1, with which collectives pad sparse gradients.
EMPTY, DELETED, VERSION = 0, -2, -3
_NUM_RESERVED = 4
# The constants of SplitMix64 (Steele et al., "Fast Splittable Pseudorandom Number Generators", 2014).
_INCREMENT, _ROUNDS = 0x9E3779B97F4A7C15, ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB))

# In a stack of tables, the first byte of a key is its table, and the other bits identify the ID.
MAX_STACKED, _ID_BITS = 256, 56
_ID_MASK = 2**_ID_BITS - 1

Keys = TypeVar("Keys", tf.Tensor, np.ndarray)


def as_integers(ids: tf.Tensor) -> tf.Tensor:
    """Returns int64 IDs. A string becomes its 63-bit fingerprint, and the empty string 0."""
    if ids.dtype != tf.string:
        return tf.cast(ids, tf.int64)
    fingerprints = tf.strings.to_hash_bucket_fast(ids, tf.int64.max)
    return fingerprints * tf.cast(tf.not_equal(ids, ""), tf.int64)


def keys_of(ids: tf.Tensor) -> tf.Tensor:
    """Returns the keys of int64 IDs. The function is injective, except that four IDs avoid the reserved keys."""
    mixed = _mixed(tf.bitcast(ids, tf.uint64) + _unsigned(_INCREMENT))
    return tf.bitcast(tf.maximum(mixed, _unsigned(_NUM_RESERVED)), tf.int64) - (_NUM_RESERVED - 1)


def ids_of(keys: np.ndarray) -> np.ndarray:
    """Inverts `keys_of`."""
    value = (keys + (_NUM_RESERVED - 1)).view(np.uint64)
    for shift, factor in ((31, 1), *reversed(_ROUNDS)):
        value = value * np.uint64(pow(factor, -1, 2**64))
        value = value ^ (value >> np.uint64(shift)) ^ (value >> np.uint64(2 * shift))
    return (value - np.uint64(_INCREMENT)).view(np.int64)


def partition_of(keys: Keys, num_partitions: int | Keys) -> Keys:
    """Returns the partition of each key. A partition is a range of keys, so sorted keys have sorted partitions."""
    return _shifted((_shifted(keys, 32) + 2**31) * num_partitions, 32)


def stacked_keys(ids: tf.Tensor, tables: tf.Tensor) -> tf.Tensor:
    """Returns the keys of int64 IDs in the tables of a stack.

    In one table, the function is injective on each range of `2**56` IDs around a multiple of `2**56`, except that four
    IDs avoid the reserved keys. These ranges overlap at pseudorandom offsets.
    """
    value, mask = tf.bitcast(ids, tf.uint64), _unsigned(_ID_MASK)
    ranges = tf.bitwise.right_shift(value + _unsigned(2 ** (_ID_BITS - 1)), _unsigned(_ID_BITS))
    value += (ranges + _unsigned(1)) * _unsigned(_INCREMENT)
    for _, factor in _ROUNDS:
        value = tf.bitwise.bitwise_and(value * _unsigned(factor), mask)
        value = tf.bitwise.bitwise_xor(value, tf.bitwise.right_shift(value, _unsigned(_ID_BITS // 2)))
    clipped = tf.minimum(tf.maximum(tf.bitcast(value, tf.int64), 1), _ID_MASK + 1 - _NUM_RESERVED)
    return clipped + (tables - MAX_STACKED // 2) * 2**_ID_BITS


def ids_in_stack(keys: np.ndarray) -> np.ndarray:
    """Inverts `stacked_keys`, into the range around 0."""
    value = keys.view(np.uint64)
    for _, factor in reversed(_ROUNDS):
        value = value & np.uint64(_ID_MASK)
        value = (value ^ (value >> np.uint64(_ID_BITS // 2))) * np.uint64(pow(factor, -1, 2**64))
    return (value - np.uint64(_INCREMENT)).view(np.int64) * MAX_STACKED // MAX_STACKED


def tables_in_stack(keys: Keys) -> Keys:
    """Returns the table of each result of `stacked_keys`."""
    return _shifted(keys, _ID_BITS) + MAX_STACKED // 2


def within_table(keys: Keys) -> Keys:
    """Returns stacked keys without their tables, in the same order, for `partition_of` and `InitialRows`."""
    return (keys - _shifted(keys, _ID_BITS) * 2**_ID_BITS - 2 ** (_ID_BITS - 1)) * MAX_STACKED


def partition_in_stack(keys: Keys, counts: np.ndarray) -> Keys:
    """Like `partition_of` for stacked keys, given the number of each table's partitions."""
    take, tables = np.take if isinstance(keys, np.ndarray) else tf.gather, tables_in_stack(keys)
    return partition_of(within_table(keys), take(counts, tables)) + take(counts.cumsum() - counts, tables)


def _shifted(keys: Keys, bits: int) -> Keys:
    return keys >> bits if isinstance(keys, np.ndarray) else tf.bitwise.right_shift(keys, bits)


class InitialRows(NamedTuple):
    """Computes rows from their keys and seeds.

    Attributes:
        width: The width of a row.
        dtype: Its dtype.
        distribution: "constant", "uniform", "normal" or "truncated".
        first: The constant, the lower bound or the mean.
        second: The upper bound or the standard deviation.
    """

    width: int
    dtype: tf.DType
    distribution: str
    first: float
    second: float = 0.0

    @classmethod
    def like(cls, initializer: Any, shape: tuple[int, int], dtype: tf.DType) -> InitialRows:
        """Returns the rows with the distribution of an initializer, or raises a `ValueError` if that is unknown."""
        if (constant := compat.constant_of(initializer)) is not None:
            return cls(shape[1], dtype, "constant", constant)
        if (found := initial_values.distribution_of(initializer, shape)) is None:
            raise ValueError(
                "Argument `embeddings_initializer` must be a uniform, normal, variance scaling or scalar constant "
                f"initializer of Keras, because each row is initialized from its ID; received {initializer!r}."
            )
        return cls(shape[1], dtype, found[0], float(found[1]), float(found[2]))

    def __call__(self, keys: tf.Tensor, seed: tf.Tensor) -> tf.Tensor:
        """Returns the row of each key."""
        if self.distribution == "constant":
            return tf.fill([tf.size(keys), self.width], tf.constant(self.first, self.dtype))
        columns = np.arange(1, self.width + 1, dtype=np.uint64) * np.uint64(_INCREMENT)
        states = tf.bitcast(keys, tf.uint64) + _mixed(tf.bitcast(seed, tf.uint64))
        bits = tf.bitwise.right_shift(_mixed(states[:, None] + columns), _unsigned(12))
        uniform = (tf.cast(tf.bitcast(bits, tf.int64), tf.float64) + 0.5) * 2.0**-52
        if self.distribution == "uniform":
            return tf.cast(uniform * (self.second - self.first) + self.first, self.dtype)
        mass = math.erf(math.sqrt(2)) if self.distribution == "truncated" else 1.0  # Within two deviations.
        return tf.cast(tf.math.ndtri((uniform - 0.5) * mass + 0.5) * self.second + self.first, self.dtype)


def seed_of(initializer: Any) -> int:
    """Returns the seed of an initializer, or 0 if it has none."""
    seed = vars(initializer).get("seed") or 0
    return int(seed.state[0] if isinstance(seed, keras.random.SeedGenerator) else seed)


def _mixed(value: tf.Tensor) -> tf.Tensor:
    for shift, factor in _ROUNDS:
        value = tf.bitwise.bitwise_xor(value, tf.bitwise.right_shift(value, _unsigned(shift))) * _unsigned(
            factor
        )
    return tf.bitwise.bitwise_xor(value, tf.bitwise.right_shift(value, _unsigned(31)))


def _unsigned(number: int) -> tf.Tensor:
    return tf.constant(np.uint64(number))
