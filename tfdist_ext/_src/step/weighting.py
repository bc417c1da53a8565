"""Weights the losses and gradients of a replica by its share of the batch, so that their sum is that of one device."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeAlias

import tensorflow as tf

from tfdist_ext._src.step import overwritten, reach
from tfdist_ext._src.step.replica_state import ReplicaState, distributed_replica

Value: TypeAlias = tf.Tensor | tf.IndexedSlices


def is_weighted(replica: ReplicaState, gradient: Value) -> bool:
    """Returns True where a gradient is that of a loss which `optimizer.scale_loss` has weighted already.

    A step may scale one of its losses and not the other, and apply the gradients of one loss with two optimizers.
    """
    if not replica.recording.weights:
        return replica.is_declared_sum
    tensor = gradient.values if isinstance(gradient, tf.IndexedSlices) else gradient
    if not tf.is_symbolic_tensor(tensor):
        return True
    return any(
        weight.graph is not tensor.graph or reach.depends_on(tensor, weight)
        for weight in replica.recording.weights
    )


def scale_loss(value: tf.Tensor, original: Callable[[tf.Tensor], tf.Tensor]) -> tf.Tensor:
    """Weights a mean loss of one replica, in a custom loop; a step weights the total instead."""
    replica = distributed_replica()
    if replica is None:
        return original(value)
    if replica.weighs_total or replica.recording.is_whole:
        return value
    weight = replica.share if replica.recording.loss_weight is None else replica.recording.loss_weight
    return value * tf.cast(weight, value.dtype)


def unscale_loss(value: tf.Tensor, original: Callable[[tf.Tensor], tf.Tensor]) -> tf.Tensor:
    """Undoes `scale_loss` for the loss that is shown; an empty replica shows 0."""
    replica = distributed_replica()
    if replica is None:
        return original(value)
    if replica.weighs_total or replica.recording.is_whole:
        return value
    return tf.math.divide_no_nan(value, tf.cast(replica.share, value.dtype))


def weighted_by_share(replica: ReplicaState | None, gradient: Value) -> Value:
    """Returns a gradient of a step's loss in the form in which a plain sum over replicas is right."""
    if replica is None or not replica.weighs_total or replica.share is None or is_weighted(replica, gradient):
        return gradient
    return times(gradient, replica.share)


def gradients_of_application(
    replica: ReplicaState | None, gradients: Iterable[Value], variables: Iterable[object]
) -> list[Value]:
    """Returns the gradients that a step applies now, each in the form in which a plain sum over replicas is right."""
    if replica is None:
        return list(gradients)
    replica.recording.num_applications += 1
    weigh = (
        _over_share if replica.verdict.is_sum(replica.recording.num_applications - 1) else weighted_by_share
    )
    pairs = zip(gradients, variables, strict=True)
    return [g if overwritten.is_float8_state(variable) else weigh(replica, g) for g, variable in pairs]


def _over_share(replica: ReplicaState, gradient: Value) -> Value:
    """Returns a gradient as it was before its loss was weighted."""
    if not is_weighted(replica, gradient):
        return gradient
    return times(gradient, tf.math.divide_no_nan(tf.ones([], replica.wide_dtype), replica.share))


def times(value: Value, factor: tf.Tensor | float) -> Value:
    """Returns a tensor or `tf.IndexedSlices` times a scalar of any float type."""
    if isinstance(value, tf.IndexedSlices):
        return tf.IndexedSlices(times(value.values, factor), value.indices, value.dense_shape)
    return value * tf.cast(factor, value.dtype)


def weight_of_denominator(denominator: tf.Tensor) -> tf.Tensor | None:
    """Returns this replica's part of a denominator summed over all replicas (masks, sample weights).

    Args:
        denominator: Scalar float tensor, what this replica's loss was divided by.

    Returns:
        Scalar tensor `denominator / sum over replicas`, or None outside a distributed step.
    """
    replica = distributed_replica()
    if replica is None:
        return None
    if replica.round is not None:
        total = replica.round.total_of_all(denominator)
    else:
        total = tf.distribute.get_replica_context().all_reduce(
            tf.distribute.ReduceOp.SUM, replica.mask(tf.stop_gradient(denominator))
        )
    return tf.math.divide_no_nan(tf.stop_gradient(denominator), tf.stop_gradient(total))
