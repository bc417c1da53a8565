"""Computes parts of a stateless random draw.

Philox maps each value of a counter to 128 bits (Salmon et al., "Parallel Random Numbers: As Easy as 1, 2, 3", 2011).
A sampler that fills its result in order therefore yields any contiguous part from a shifted counter.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.keras.draws import compiling

_UNIFORM, _TRUNCATED = "stateless_random_uniform_v2", "stateless_truncated_normal_v2"
_IN_ORDER = (
    _UNIFORM, _TRUNCATED, "stateless_random_normal_v2", "stateless_random_uniform_int_v2",
    "stateless_random_uniform_full_int_v2",
)  # fmt: skip
_PHILOX = (tf.random.Algorithm.PHILOX.value, tf.random.Algorithm.AUTO_SELECT.value)
# The truncated normal sampler reserves these counter values for each number, to replace those that it rejects.
_RESERVED_COUNTERS = 64
# Consecutive streams get seeds that are far apart. The first one keeps that of one device.
_GOLDEN_RATIO = 0x9E3779B9


class Range(NamedTuple):
    """Consecutive positions along an axis, as int64 scalars."""

    start: tf.Tensor
    size: tf.Tensor


def seed_of_stream(seed: tf.Tensor, stream: int | tf.Tensor) -> tf.Tensor:
    """Returns the seed, or the key, of one of many independent streams."""
    return _plus(seed, tf.cast(stream, tf.int64) * _GOLDEN_RATIO % 2**31)


def _plus(words: tf.Tensor, offset: tf.Tensor) -> tf.Tensor:
    """Adds to the first word. Unsigned integers lack GPU kernels."""
    if words.dtype == tf.uint64:
        return tf.bitcast(_plus(tf.bitcast(words, tf.int64), offset), tf.uint64)
    first = [1] + [0] * ((words.shape[0] or 2) - 1)
    return words + tf.cast(offset, words.dtype) * tf.constant(first, words.dtype)


@dataclasses.dataclass(frozen=True)
class Draw:
    """A call of a sampler for the examples of one replica; see `compat.intercepting_operations`."""

    name: str
    operation: Callable[..., tf.Tensor]
    arguments: dict[str, Any]

    def __call__(self, **changes: Any) -> tf.Tensor:
        """Runs the sampler."""
        return self.operation(**self.arguments | changes)

    @property
    def shape(self) -> tf.Tensor:
        """The shape of the result; for a categorical draw or a shuffle, that of the input."""
        given = self.arguments
        if "shape" in given:
            return tf.convert_to_tensor(given["shape"], dtype_hint=tf.int32)
        return tf.shape(given.get("logits", given.get("value")))

    @property
    def static_shape(self) -> tf.TensorShape:
        """What is known of `shape`."""
        return compat.static_shape_in(self.shape)

    @property
    def is_sliceable(self) -> bool:
        """Whether `rows` applies. XLA fills only uniform numbers in order."""
        is_in_order = self.name == _UNIFORM or (self.name in _IN_ORDER and not compiling.uses_xla())
        return is_in_order and tf.get_static_value(self.arguments["alg"]) in _PHILOX

    def resized(self, axis: int, length: tf.Tensor) -> tf.Tensor:
        """Returns `shape` with another length of an axis."""
        shape = self.shape
        return tf.concat([shape[:axis], [tf.cast(length, shape.dtype)], shape[axis + 1 :]], 0)

    def in_stream(self, stream: int | tf.Tensor) -> Draw:
        """Returns the same draw with independent numbers for each value of `stream`."""
        name = "key" if "key" in self.arguments else "seed"
        seed = seed_of_stream(tf.convert_to_tensor(self.arguments[name]), stream)
        return dataclasses.replace(self, arguments=self.arguments | {name: seed})

    def rows(self, ranges: Sequence[Range]) -> tf.Tensor:
        """Returns ranges of the first axis of a longer draw, at the cost of these alone."""
        shape, static_width = self.shape, self.static_shape[1:].num_elements()
        dtype = tf.as_dtype(self.arguments.get("dtype") or self.arguments["minval"].dtype)
        group = 2 if dtype.size == 8 else 4
        stride = _RESERVED_COUNTERS * group if self.name == _TRUNCATED else 1

        def from_group(number: tf.Tensor, shape: tf.Tensor) -> tf.Tensor:
            # The low word of the counter starts at zero, so there is no carry.
            return self(shape=shape, counter=_plus(self.arguments["counter"], number * stride))

        if len(ranges) == 1 and static_width is not None and static_width % group == 0:
            return from_group(ranges[0].start * (static_width // group), shape)
        width, parts = static_width or tf.reduce_prod(tf.cast(shape[1:], tf.int64)), []
        for start, size in ranges:
            first, count = start * width, size * width
            flat = from_group(first // group, tf.stack([count + (group - 1)]))
            if compiling.uses_xla():  # See `graph_walk.computed_slices`.
                parts.append(tf.gather(flat, tf.range(count) + first % group))
            else:
                parts.append(tf.slice(flat, [first % group], [count]))
        return tf.reshape(tf.concat(parts, 0), shape)

    def taken_from_whole(
        self, axis: int, ranges: Sequence[Range], length: tf.Tensor, parameters: Sequence[str]
    ) -> tf.Tensor:
        """Makes the draw with the given length of an axis, and returns some ranges of that axis."""
        shape, static, changes = self.shape, self.static_shape, {}
        rank, length = shape.shape[0], tf.maximum(length, 1)
        # The placeholder example of an empty replica may lie beyond the end.
        own = tf.minimum(tf.concat([start + tf.range(size) for start, size in ranges], 0), length - 1)
        if "shape" in self.arguments:
            changes["shape"] = self.resized(axis, length)
        for name in parameters:
            # The other replicas' positions get ones, which are valid for every sampler.
            given, its_axis = self.arguments[name], axis - rank
            sources = tf.math.unsorted_segment_max(tf.range(tf.size(own)) + 1, own, length)
            filler = tf.ones_like(tf.reduce_sum(given, its_axis, keepdims=True))
            changes[name] = tf.gather(
                tf.concat([filler, given], its_axis), tf.maximum(sources, 0), axis=its_axis
            )
        part = tf.gather(self(**changes), own, axis=axis)
        return tf.ensure_shape(part, static if "shape" in self.arguments else [static[0], None])
