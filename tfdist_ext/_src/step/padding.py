"""The rows that fill a replica's part of a batch up to a static shape, and how losses leave them out."""

from __future__ import annotations

import dataclasses
from typing import Any

import keras
import tensorflow as tf


class Unmaskable(Exception):  # noqa: N818 - a signal between two traces, not an error
    """The step would count padding as examples, so it must be traced for the exact size of each batch."""


@dataclasses.dataclass(frozen=True)
class Padding:
    """The padding of one part. It follows the examples, and consists of copies of an example of the global batch.

    Attributes:
        size: The static number of rows.
        num_examples: Scalar int32, the number of rows that are examples. It can be 0.
    """

    size: int
    num_examples: tf.Tensor

    @property
    def fraction(self) -> tf.Tensor:
        """Scalar float32, the fraction of the rows that are examples."""
        return tf.cast(self.num_examples, tf.float32) / self.size

    def mask_of(self, tensor: tf.Tensor) -> tf.Tensor:
        """Returns a mask that broadcasts to a tensor, and is true for its examples."""
        if not tensor.shape.rank or tensor.shape[0] != self.size:
            raise Unmaskable
        return tf.reshape(tf.range(self.size) < self.num_examples, [-1] + [1] * (tensor.shape.rank - 1))

    def zeroed(self, value: Any) -> tf.Tensor:
        """Returns a tensor with zeros in place of the padding."""
        tensor = keras.ops.convert_to_tensor(value)
        return tf.where(self.mask_of(tensor), tensor, tf.zeros_like(tensor))

    def left_out_of_loss(self, values: Any, sample_weight: Any, mask: Any, reduction: str) -> tuple[Any, ...]:
        """Returns the values, the weights and the mask that Keras reduces to the loss of the examples alone."""
        if reduction in (None, "none"):
            raise Unmaskable
        values = self.zeroed(values)
        if mask is not None:
            return values, sample_weight, self.zeroed(mask)
        if reduction == "sum":
            return values, sample_weight, None
        if reduction == "mean_with_sample_weight" and sample_weight is not None:
            return values, self.zeroed(sample_weight), None
        wide = tf.cast(values, tf.float32)
        return tf.cast(tf.math.divide_no_nan(wide, self.fraction), values.dtype), sample_weight, None
