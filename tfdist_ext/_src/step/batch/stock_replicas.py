"""Operations on the global batch under TensorFlow's own strategies, including `TPUStrategy`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import tensorflow as tf

Context: TypeAlias = tf.distribute.ReplicaContext


def total(context: Context, tensor: tf.Tensor) -> tf.Tensor:
    """Returns the sum of a tensor over the replicas."""
    return context.all_reduce(tf.distribute.ReduceOp.SUM, tensor)


def mean(context: Context, tensor: tf.Tensor, axis: int | Sequence[int] | None, keepdims: bool) -> tf.Tensor:
    """Returns the mean over the elements of all replicas."""
    if tensor.shape.rank == 0:
        raise ValueError(
            f"`global_mean` received a scalar under {type(context.strategy).__name__}, which does not provide the "
            "replicas' batch sizes, so a partial batch would be weighted wrongly. Pass the per-example values instead."
        )
    # A 16-bit float cannot count the elements.
    wide = tf.cast(tensor, tf.float32) if tensor.dtype.size < 4 else tensor
    local = tf.reduce_sum(wide, axis, keepdims)
    count = tf.cast(tf.size(wide) // tf.maximum(tf.size(local), 1), local.dtype)
    return tf.cast(total(context, local) / total(context, count), tensor.dtype)


def gathered(context: Context, tensor: tf.Tensor) -> tf.Tensor:
    """Returns the tensors of all replicas, concatenated along the first axis."""
    if tensor.dtype == tf.bool:
        # TensorFlow's collectives have no kernels for masks.
        return tf.cast(gathered(context, tf.cast(tensor, tf.int32)), tf.bool)
    # `all_gather` needs a tensor with a device, which the argument of a function lacks.
    result = context.all_gather(tf.identity(tensor), axis=0)
    # Multiplying makes the gradient dense, as that of `all_gather` requires.
    return result * 1 if tensor.dtype.is_floating else result
