"""How does a replica's loss enter the loss of the global batch?

Keras divides a mean loss by the number of replicas, which is right only when all have the same rows. Inside a step of
ours every loss is kept as a mean over the replica's own rows, whoever computed it, and the total, or its gradients, is
weighted by the replica's share of the rows. What is no such mean is brought into that form here: a sum is divided by
the share, and a loss with a denominator of its own (a mask, the sum of sample weights) gets its part of the summed
denominator over the share.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.keras_seams import pushed_losses, replica_state, whole_batch
from tfdist_ext.keras_seams.batch_functions import Kind
from tfdist_ext.keras_seams.hooks import hooks_outside_of_replicas

_MEANS = ("sum_over_batch_size", "mean", "mean_with_sample_weight")


def install() -> None:
    """Replaces the functions of Keras and TensorFlow that know of replicas; elsewhere they do what they did."""
    for owner, name, replacement in (
        (compat.KerasLossModule, "scale_loss_for_distribution", _scale_loss),
        (compat.KerasLossModule, "unscale_loss_for_distribution", _unscale_loss),
        (compat.KerasLossModule, "reduce_weighted_values", _reduce_weighted_values),
        (keras.losses.Loss, "__call__", _loss_of_any_kind),
        (compat.KerasCompileLoss, "call", _compiled_loss),
        (compat.KerasBaseOptimizer, "scale_loss", _weigh_total),
        (keras.optimizers.LossScaleOptimizer, "scale_loss", _weigh_total),
        (tf.nn, "compute_average_loss", _compute_average_loss),
        (tf.nn, "scale_regularization_loss", _scale_regularization_loss),
        (keras.metrics.MeanMetricWrapper, "update_state", _update_mean_of_function),
        (keras.metrics.Mean, "update_state", _update_mean),
        (keras.metrics.Sum, "update_state", _update_sum),
    ):
        compat.replace(owner, name, functools.partial(_with_original, replacement))


def _with_original(replacement, original):
    """Returns a function that gives the replacement what it replaces, as its first argument."""

    def replaced(*args, **kwargs):
        return replacement(original, *args, **kwargs)

    return replaced


def _scale_loss(original, value):
    scaled = replica_state.scale_loss(value, functools.partial(_within_replicas, original))
    replica = replica_state.current_replica()
    if replica is None or replica.reduces_loss:
        return scaled
    index = len(replica.added)
    replica.added.append(value)
    is_sum = replica.verdict is not None and replica.verdict.is_sum_among_added(index)
    if not is_sum or replica_state.distributed_replica() is None or replica.is_whole:
        return scaled
    return tf.math.divide_no_nan(scaled, tf.cast(replica.share, scaled.dtype))


def _unscale_loss(original, value):
    return replica_state.unscale_loss(value, functools.partial(_within_replicas, original))


def _within_replicas(scale, value):
    """Divides by the number of replicas, as Keras does; outside of replicas a loss is whole already."""
    return value if hooks_outside_of_replicas() is not None else scale(value)


def _reduce_weighted_values(original, *args, **kwargs):
    replica = replica_state.current_replica()
    if replica is None:
        return original(*args, **kwargs)
    before, replica.reduces_loss = replica.reduces_loss, True
    try:
        return _reduced(original, *args, **kwargs)
    finally:
        replica.reduces_loss = before


def _reduced(original, values, sample_weight=None, mask=None, reduction="sum_over_batch_size", dtype=None):
    replica = replica_state.current_replica()
    if replica is not None and replica.pulled is not None and replica.round is None:
        return _loss_of_a_push(replica, original, values, sample_weight, mask, reduction, dtype)
    replica = replica_state.distributed_replica()
    if replica is None or replica.is_whole:
        return original(values, sample_weight, mask, reduction, dtype)
    denominator = _own_denominator(values, sample_weight, mask, reduction, dtype)
    weight = None if denominator is None else replica_state.weight_of_denominator(denominator)
    replica.loss_weight = weight
    try:
        loss = original(values, sample_weight, mask, reduction, dtype)
    finally:
        replica.loss_weight = None
    if reduction not in (None, "none") and tuple(loss.shape) == (0,):
        # Keras returns the losses of a batch that is known to be empty unreduced: an array instead of a number.
        loss = tf.reduce_sum(loss)
    is_number = len(keras.ops.shape(values)) == 0
    if not replica.weighs_total:
        # Keras leaves a loss function's own mean as it is.
        return loss * tf.cast(replica.share, loss.dtype) if is_number and reduction in _MEANS else loss
    if weight is not None:
        return loss * tf.cast(tf.math.divide_no_nan(tf.cast(weight, tf.float64), replica.share), loss.dtype)
    summed_by_the_tape = reduction in (None, "none") and replica.in_compiled_loss
    if not is_number and (reduction == "sum" or summed_by_the_tape):
        return tf.math.divide_no_nan(loss, tf.cast(replica.share, loss.dtype))
    return loss


def _loss_of_any_kind(original, loss, y_true, y_pred, sample_weight=None):
    """Computes a loss that is neither a mean nor a sum over rows on the rows of all replicas."""
    replica = replica_state.current_replica()
    if replica is None or replica.is_whole or not (_has_other_parts(replica) or replica.merges):
        return original(loss, y_true, y_pred, sample_weight)
    kind = whole_batch.kind_of_loss(loss, y_true, y_pred, sample_weight)
    original = functools.partial(_call_loss_object, replica, original)
    if replica.pulled is not None and replica.round is None:
        return _loss_of_any_kind_in_a_round(replica, kind, original, loss, y_true, y_pred, sample_weight)
    if kind is Kind.NEITHER:
        given = [y_true, y_pred] if sample_weight is None else [y_true, y_pred, sample_weight]
        return whole_batch.loss_on_all_rows(replica, loss.name, lambda *whole: original(loss, *whole), given)
    value = original(loss, y_true, y_pred, sample_weight)
    # A sum by the function itself, which Keras then takes for a mean. In a custom loop it got the share with that.
    return tf.math.divide_no_nan(value, tf.cast(replica.share, value.dtype)) if kind is Kind.SUM else value


def _call_loss_object(
    replica: replica_state.ReplicaState, call: Callable[..., tf.Tensor], *args: object
) -> tf.Tensor:
    before, replica.in_loss_object = replica.in_loss_object, True
    try:
        return call(*args)
    finally:
        replica.in_loss_object = before


def _has_other_parts(replica) -> bool:
    return replica_state.distributed_replica() is not None or (
        replica.pulled is not None and replica.round_size > 1
    )


def _loss_of_any_kind_in_a_round(replica, kind, original, loss, y_true, y_pred, sample_weight):
    before = len(replica.reductions)
    value = original(loss, y_true, y_pred, sample_weight)
    if kind is Kind.NEITHER:
        replica.reductions[before:] = [("whole", loss.name)]
    if kind is not Kind.SUM:
        return value
    replica.reductions[before:] = [("sum", None)]
    return value * replica.round_size


def _loss_of_a_push(replica, original, values, sample_weight, mask, reduction, dtype):
    """Reduces a loss on a worker of parameter servers, and notes how pushes of a round then add up.

    The pushes of a round are averaged by rows. A sum over rows is multiplied by their number, and so comes out whole.
    """
    loss = original(values, sample_weight, mask, reduction, dtype)
    if reduction == "sum" and len(keras.ops.shape(values)):
        replica.reductions.append(("sum", None))
        return loss * replica.round_size if replica.round_size > 1 else loss
    denominator = _own_denominator(values, sample_weight, mask, reduction, dtype)
    replica.reductions.append(("mean", None) if denominator is None else ("own", denominator))
    return loss


def _own_denominator(values, sample_weight, mask, reduction, dtype):
    """Returns what this replica's loss is divided by, where that is not its number of rows."""
    dtype = dtype or keras.config.floatx()
    if reduction in ("sum_over_batch_size", "mean") and mask is not None:
        return tf.reduce_sum(tf.cast(mask, dtype))
    if reduction == "mean_with_sample_weight" and (sample_weight is not None or mask is not None):
        values = keras.ops.convert_to_tensor(values, dtype=dtype)
        weight = None if sample_weight is None else keras.ops.convert_to_tensor(sample_weight, dtype=dtype)
        mask = None if mask is None else keras.ops.convert_to_tensor(mask, dtype=dtype)
        weight = compat.KerasLossModule.apply_mask(weight, mask, dtype=values.dtype, reduction=reduction)
        return tf.reduce_sum(tf.cast(weight, values.dtype))
    return None


def _compiled_loss(original, compiled, y_true, y_pred, sample_weight=None):
    replica = replica_state.current_replica()
    if replica is None:
        return original(compiled, y_true, y_pred, sample_weight)
    replica.in_compiled_loss = True
    if compat.KERAS_LOGS_OUTPUTS_BY_ROWS:
        replica.logged_rows = keras.ops.shape(keras.tree.flatten(y_pred)[0])[0]
    _wrap_own_calls(compiled)
    try:
        return original(compiled, y_true, y_pred, sample_weight)
    finally:
        replica.in_compiled_loss, replica.logged_rows = False, None


def _wrap_own_calls(compiled) -> None:
    """Lets losses that override `__call__` be computed as the others are."""
    if not compiled.built:
        return
    compat.change_losses(compiled, lambda loss: loss if _is_ours_to_call(loss) else _OwnCall(loss))


def _is_ours_to_call(loss) -> bool:
    return isinstance(loss, _OwnCall) or type(loss).__call__ is keras.losses.Loss.__call__


class _OwnCall:
    """A loss whose class has a `__call__` of its own."""

    def __init__(self, loss):
        self.loss, self.name = loss, loss.name

    def __call__(self, y_true, y_pred, sample_weight=None):
        return _loss_of_any_kind(type(self.loss).__call__, self.loss, y_true, y_pred, sample_weight)


def _weigh_total(original, optimizer, loss):
    """Weights the total before a loss scale can overflow it: float16 gradients are then those of one device."""
    replica = replica_state.distributed_replica()
    if replica is None or not replica.weighs_total:
        return original(optimizer, loss)
    weight = tf.identity(tf.cast(replica.share, loss.dtype), name="share_of_rows")
    replica.weights.append(weight)
    return original(optimizer, loss * weight)


def _compute_average_loss(original, per_example_loss, sample_weight=None, global_batch_size=None):
    if _is_probing_a_push():
        size = tf.shape(per_example_loss)[0] if global_batch_size is None else global_batch_size
        return original(per_example_loss, sample_weight, size)
    loss = original(per_example_loss, sample_weight, global_batch_size)
    replica = replica_state.distributed_replica()
    if replica is None:
        return loss
    was_probed = replica.pulled is not None and replica.verdict is not None and replica.verdict.applications
    if replica.in_loss_object or replica.is_whole or was_probed:
        return loss if global_batch_size is not None else loss * replica.num_believed
    share = tf.cast(replica.share, loss.dtype)
    if global_batch_size is not None:
        # A sum over rows, divided by a number that is the same everywhere.
        return tf.math.divide_no_nan(loss, share) if replica.weighs_total else loss
    mean = loss * replica.num_believed
    return mean if replica.weighs_total else mean * share


def _is_probing_a_push() -> bool:
    """Returns whether a parameter-server step is being probed.

    A push does not know its share of the round, so the probe must see losses unweighted. It also runs in cross-replica
    context, where TensorFlow's functions raise instead of counting the replicas.
    """
    replica = replica_state.current_replica()
    return replica is not None and replica.trial is not None and replica.strategy.num_replicas_in_sync == 1


def _scale_regularization_loss(original, regularization_loss):
    if _is_probing_a_push():
        return tf.reduce_sum(regularization_loss)
    loss = original(regularization_loss)
    replica = replica_state.distributed_replica()
    if replica is None:
        return loss
    whole = loss * replica.num_believed
    return whole if replica.weighs_total else whole * tf.cast(replica.share, loss.dtype)


def _update_mean_of_function(original, metric, y_true, y_pred, sample_weight=None):
    """Feeds a metric whose function is neither a mean nor a sum over rows the rows of all replicas."""
    replica = replica_state.current_replica()
    if replica is None or not replica.weighs_total or replica.is_whole or not _has_other_parts(replica):
        return original(metric, y_true, y_pred, sample_weight)
    function = compat.function_of_metric(metric)
    kind = whole_batch.kind_of_function(metric, function, y_true, y_pred)
    if replica_state.distributed_replica() is None:
        return _update_in_a_round(replica, kind, original, metric, y_true, y_pred, sample_weight)
    weight = _weight_of_rows(replica, metric, y_pred, sample_weight)
    if kind is Kind.SUM and weight is None:
        value = keras.ops.convert_to_tensor(function(y_true, y_pred))
        return keras.metrics.Mean.update_state(
            metric, tf.math.divide_no_nan(value, tf.cast(replica.share, value.dtype))
        )
    if kind is Kind.ROWS or (kind is Kind.MEAN and weight is None):
        return original(metric, y_true, y_pred, sample_weight)
    values = keras.ops.convert_to_tensor(
        whole_batch.on_all_rows(replica, metric.name, function, [y_true, y_pred])
    )
    if len(values.shape):
        values = whole_batch.rows_of_this_replica(replica, values)
    elif weight is not None:
        weight = _weight_of_only_row(replica, metric, weight)
    return keras.metrics.Mean.update_state(metric, values, weight)


def _weight_of_rows(replica, metric, y_pred, sample_weight):
    """Returns what a metric weights this replica's rows by, its mask among it; None if nothing does."""
    weight = compat.KerasLossModule.apply_mask(
        sample_weight, compat.keras_mask(y_pred), dtype=metric.dtype, reduction="sum"
    )
    return None if weight is None else keras.ops.convert_to_tensor(weight)[: replica.num_rows]


def _weight_of_only_row(replica, metric, weight):
    """Returns the weight of a number that stands for a whole batch, which Keras only knows for a batch of one row."""
    tf.debugging.assert_less_equal(
        tf.reduce_sum(replica.rows),
        tf.ones([], replica.rows.dtype),
        f"The metric `{metric.name}` returns one number for a batch, whose rows have a mask or weights. Return a "
        "value for each row, or compile it with `metrics=` and without a mask.",
    )
    return tf.reduce_sum(weight)


def _update_in_a_round(replica, kind, original, metric, y_true, y_pred, sample_weight):
    if kind is Kind.NEITHER:
        replica.other_metrics.append(metric.name)
    replica.feeds_sum = kind is Kind.SUM
    try:
        return original(metric, y_true, y_pred, sample_weight)
    finally:
        replica.feeds_sum = False


def _update_mean(original, metric, values, sample_weight=None):
    """Lets a mean that is fed one number a batch count the replicas of a batch as that one batch."""
    replica = replica_state.distributed_replica()
    values = keras.ops.convert_to_tensor(values)
    innermost = replica_state.current_replica()
    if innermost is not None and sample_weight is None and not len(values.shape):
        sample_weight = innermost.logged_rows
    if replica is None or not replica.weighs_total or len(values.shape):
        if not len(values.shape):
            _note_number_of_a_push(sample_weight, metric.total, metric.count)
        return original(metric, values, sample_weight)
    values = _of_whole_batch(replica, values)
    if sample_weight is not None:
        return original(metric, values, sample_weight)
    return original(metric, values, tf.cast(replica.share, metric.dtype))


def _update_sum(original, metric, values, sample_weight=None):
    """Lets a sum that is fed one mean a batch add the mean of the global batch."""
    replica = replica_state.distributed_replica()
    values = keras.ops.convert_to_tensor(values)
    if replica is None and not len(values.shape):
        _note_number_of_a_push(sample_weight, metric.total)
    if replica is not None and replica.weighs_total and not len(values.shape):
        values = replica_state.times(_of_whole_batch(replica, values), replica.share)
    return original(metric, values, sample_weight)


def _note_number_of_a_push(sample_weight, total, *counts) -> None:
    """Notes that a metric is fed one number for a push of a round, which on one device is one for all of them."""
    replica = replica_state.current_replica()
    if replica is None or replica.pulled is None or replica.round_size == 1:
        return
    index, replica.num_scalars = replica.num_scalars, replica.num_scalars + 1
    if sample_weight is not None:
        # Keras weights its losses by rows.
        verdict = replica.verdict
        is_custom_sum = verdict is not None and verdict.is_all_sums and verdict.is_sum_in_metric(index)
        if is_custom_sum or pushed_losses.are_all_sums(replica) or pushed_losses.has_own_weight(replica):
            replica.ways[id(total)] = "of rows"
        return
    is_sum = replica.feeds_sum or (replica.verdict is not None and replica.verdict.is_sum_in_metric(index))
    averaged = counts if is_sum else (total, *counts)
    replica.ways.update((id(variable), "averaged") for variable in averaged)


def _of_whole_batch(replica, value):
    """Returns a number that a metric is fed so that the mean over replicas, weighted by rows, is that of the batch."""
    index, replica.num_scalars = replica.num_scalars, replica.num_scalars + 1
    if replica.trial is not None:
        replica.trial.scalars.append(value.numpy())
    if replica.verdict is not None and replica.verdict.is_sum_in_metric(index):
        return tf.math.divide_no_nan(value, tf.cast(replica.share, value.dtype))
    return value
