"""Collectives of replicas that run one compiled program, in which all shapes are static and sums have 32 bits."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat

# Larger tensors are summed where they are, without a copy.
_MAX_PACKED_SIZE = 2**14
# Sums of such digits of an int64 cannot overflow an int32 for up to 512 cores.
_DIGIT_BITS, _NUM_DIGITS = 22, 3


@dataclasses.dataclass(frozen=True)
class Cores:
    """The view of one core.

    Attributes:
        index: Scalar int32, its position.
        count: The number of cores.
    """

    index: tf.Tensor
    count: int

    def sums(self, values: Sequence[tf.Tensor | tf.IndexedSlices]) -> list[tf.Tensor]:
        """Returns the dense sum of each value over the cores. It is differentiable, and exact for integers."""
        tensors = list(map(tf.convert_to_tensor, values))
        if self.count == 1:
            return tensors
        words = list(map(_encoded, tensors))
        groups: dict[object, list[int]] = {}
        for position, word in enumerate(words):
            is_small = word.shape.is_fully_defined() and word.shape.num_elements() <= _MAX_PACKED_SIZE
            groups.setdefault(word.dtype.name if is_small else position, []).append(position)
        for group in groups.values():
            if len(group) == 1:
                words[group[0]] = self._sum(words[group[0]])
                continue
            total = self._sum(tf.concat([tf.reshape(words[position], [-1]) for position in group], 0))
            parts = tf.split(total, [words[position].shape.num_elements() for position in group])
            for position, part in zip(group, parts, strict=True):
                words[position] = tf.reshape(part, words[position].shape)
        return [_decoded(word, tensor.dtype) for word, tensor in zip(words, tensors, strict=True)]

    def _sum(self, tensor: tf.Tensor) -> tf.Tensor:
        return tf.raw_ops.CrossReplicaSum(input=tensor, group_assignment=[list(range(self.count))])

    def on_first(self, tensor: tf.Tensor) -> tf.Tensor:
        """Returns a tensor on the first core, and zeros on the others."""
        return tf.where(self.index == 0, tensor, tf.zeros_like(tensor))

    def placed(self, rows: tf.Tensor, among: tf.Tensor | None = None) -> tf.Tensor:
        """Returns this core's rows at their position among those of all cores, which are zeros by default."""
        is_own = tf.reshape(tf.range(self.count) == self.index, [-1] + [1] * rows.shape.rank)
        shape = tf.shape(rows)
        others = (
            tf.zeros_like(rows) if among is None else tf.reshape(among, tf.concat([[self.count], shape], 0))
        )
        whole = tf.reshape(tf.where(is_own, rows, others), tf.concat([shape[:1] * self.count, shape[1:]], 0))
        return tf.ensure_shape(whole, [rows.shape[0] and rows.shape[0] * self.count, *rows.shape[1:]])

    def own_rows(self, whole: tf.Tensor) -> tf.Tensor:
        """Returns this core's rows of a tensor that has those of all cores."""
        size = tf.shape(whole)[0] // self.count
        return tf.gather(whole, self.index * size + tf.range(size))


class SummedContext(compat.ReplicaContext):
    """The replica context of an optimizer whose gradients have been summed."""

    def all_reduce(self, reduce_op: object, value: Any, options: object = None) -> Any:
        """Returns the value."""
        return value


def _has_digits(dtype: tf.DType) -> bool:
    return dtype in (tf.int64, tf.uint64, tf.uint32)


def _encoded(tensor: tf.Tensor) -> tf.Tensor:
    if tensor.dtype.is_complex:
        return tf.cast(tf.stack([tf.math.real(tensor), tf.math.imag(tensor)]), tf.float32)
    if not _has_digits(tensor.dtype):
        return tf.cast(tensor, tf.float32 if tensor.dtype.is_floating else tf.int32)
    *low, high = (
        tf.bitwise.right_shift(tf.cast(tensor, tf.int64), _DIGIT_BITS * i) for i in range(_NUM_DIGITS)
    )
    return tf.cast(
        tf.stack([*(tf.bitwise.bitwise_and(one, 2**_DIGIT_BITS - 1) for one in low), high]), tf.int32
    )


def _decoded(word: tf.Tensor, dtype: tf.DType) -> tf.Tensor:
    if dtype.is_complex:
        word = tf.complex(word[0], word[1])
    elif _has_digits(dtype):
        digits = tf.unstack(tf.cast(word, tf.int64), _NUM_DIGITS)
        word = sum(tf.bitwise.left_shift(digit, _DIGIT_BITS * i) for i, digit in enumerate(digits))
    return tf.cast(word, dtype)
