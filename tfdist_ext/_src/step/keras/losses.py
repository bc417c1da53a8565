"""How does a replica's loss enter the loss of the global batch?

Keras divides a mean loss by the number of replicas, which is right only when all have the same rows. Inside a step of
ours every loss is kept as a mean over the replica's own rows, whoever computed it, and the total, or its gradients, is
weighted by the replica's share of the rows. What is no such mean is brought into that form here: a sum is divided by
the share, and a loss with a denominator of its own (a mask, the sum of sample weights) gets its part of the summed
denominator over the share.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.compat.graphs import replace_dispatchable
from tfdist_ext._src.step import replica_state, weighting
from tfdist_ext._src.step.analysis import annotate, call_sites
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.analysis.verdict import Kind
from tfdist_ext._src.step.keras import adjustments, batch_functions, custom_tapes, metrics, whole_batch
from tfdist_ext._src.step.keras.hooks import hooks_outside_of_replicas, is_tpu
from tfdist_ext._src.step.padding import Unmaskable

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
        (keras.metrics.MeanMetricWrapper, "update_state", metrics.update_mean_of_function),
        (keras.metrics.Mean, "update_state", metrics.update_mean),
        (keras.metrics.Sum, "update_state", metrics.update_sum),
    ):
        compat.replace(owner, name, functools.partial(_with_original, replacement))
    for name, function in (
        ("compute_average_loss", _compute_average_loss),
        ("scale_regularization_loss", _scale_regularization_loss),
    ):
        replace_dispatchable(tf.nn, name, functools.partial(_with_original, function))


def _with_original(replacement, original):
    """Returns a function that gives the replacement what it replaces, as its first argument."""

    @call_sites.forwards_user_calls
    def replaced(*args, **kwargs):
        return replacement(original, *args, **kwargs)

    return replaced


def _scale_loss(original, value):
    scaled = weighting.scale_loss(value, functools.partial(_within_replicas, original))
    replica = replica_state.current_replica()
    if replica is None or replica.recording.reduces_loss:
        return scaled
    if replica.is_declared_sum:
        raise ValueError(
            'The step is declared with `reduction("sum")`, but the model adds regularization losses, which would be '
            "counted once per replica. Remove the declaration."
        )
    replica.recording.added.append(value)
    return scaled


def _unscale_loss(original, value):
    return weighting.unscale_loss(value, functools.partial(_within_replicas, original))


def _within_replicas(scale, value):
    """Divides by the number of replicas, as Keras does; outside of replicas a loss is whole already."""
    return value if hooks_outside_of_replicas() is not None else scale(value)


def _reduce_weighted_values(
    original, values, sample_weight=None, mask=None, reduction="sum_over_batch_size", dtype=None
):
    replica = replica_state.current_replica()
    is_distributed = replica is not None or is_tpu(tf.distribute.get_strategy())
    if (
        is_distributed
        and reduction == "mean_with_sample_weight"
        and mask is None
        and sample_weight is not None
    ):
        weight = keras.ops.convert_to_tensor(sample_weight, dtype=dtype)
        # Keras divides by a scalar weight, and not by its sum over the examples.
        if weight.shape.rank == 0 and len(keras.ops.shape(values)):
            sample_weight, reduction = keras.ops.cast(weight != 0, weight.dtype), "sum"
    args = values, sample_weight, mask, reduction, dtype
    if replica is None:
        return _reduced_on_core(original, *args)
    before, replica.recording.reduces_loss = replica.recording.reduces_loss, True
    try:
        return _reduced(original, *args)
    finally:
        replica.recording.reduces_loss = before


def _reduced_on_core(
    original: Callable[..., tf.Tensor],
    values: tf.Tensor,
    sample_weight: tf.Tensor | None,
    mask: tf.Tensor | None,
    reduction: str,
    dtype: str | None,
) -> tf.Tensor:
    """In a custom loop on a TPU, weights a core's mean by its part of the mask or of the sample weights."""
    loss = original(values, sample_weight, mask, reduction, dtype)
    context = tf.distribute.get_replica_context()
    if context is None or not is_tpu(context.strategy) or context.num_replicas_in_sync == 1:
        return loss
    if (own := _own_denominator(values, sample_weight, mask, reduction, dtype)) is None:
        return loss
    own = tf.stop_gradient(tf.cast(own, tf.float32))
    share = tf.math.divide_no_nan(own, context.all_reduce(tf.distribute.ReduceOp.SUM, own))
    return loss * context.num_replicas_in_sync * tf.cast(share, loss.dtype)


def _reduced(original, values, sample_weight=None, mask=None, reduction="sum_over_batch_size", dtype=None):
    replica = replica_state.current_replica()
    if (
        replica is None
        or replica.recording.is_whole
        or (call_sites.verdict().is_analyzed and not replica.recording.in_loss_object)
    ):
        return original(values, sample_weight, mask, reduction, dtype)
    if replica.pulled is not None and replica.round is None:
        return _loss_of_a_push(replica, original, values, sample_weight, mask, reduction, dtype)
    replica = replica_state.distributed_replica()
    if replica is None or trace_lib.current():
        return original(values, sample_weight, mask, reduction, dtype)
    if replica.padding is not None:
        values, sample_weight, mask = replica.padding.left_out_of_loss(values, sample_weight, mask, reduction)
    denominator = _own_denominator(values, sample_weight, mask, reduction, dtype)
    weight = None if denominator is None else weighting.weight_of_denominator(denominator)
    replica.recording.loss_weight = weight
    try:
        loss = original(values, sample_weight, mask, reduction, dtype)
    finally:
        replica.recording.loss_weight = None
    if reduction not in (None, "none") and tuple(loss.shape) == (0,):
        # Keras returns the losses of a batch that is known to be empty unreduced: an array instead of a number.
        loss = tf.reduce_sum(loss)
    is_number = len(keras.ops.shape(values)) == 0
    if not replica.weighs_total:
        # Keras leaves a loss function's own mean as it is.
        return loss * tf.cast(replica.share, loss.dtype) if is_number and reduction in _MEANS else loss
    if weight is not None:
        wide = tf.cast(weight, replica.wide_dtype)
        return loss * tf.cast(tf.math.divide_no_nan(wide, replica.share), loss.dtype)
    share = tf.cast(replica.share, loss.dtype)
    if _is_summed_by_the_tape(replica, loss, reduction):
        return _with_scaled_gradient(loss, tf.math.divide_no_nan(tf.ones_like(share), share))
    return tf.math.divide_no_nan(loss, share) if not is_number and reduction == "sum" else loss


def _is_summed_by_the_tape(
    replica: replica_state.ReplicaState, loss: tf.Tensor, reduction: str | None
) -> bool:
    """Returns whether a compiled loss is unreduced. Its gradient is then that of a sum, and its log is a mean."""
    return reduction in (None, "none") and replica.recording.in_compiled_loss and len(loss.shape) > 0


def _with_scaled_gradient(loss: tf.Tensor, factor: tf.Tensor | int) -> tf.Tensor:
    return tf.custom_gradient(lambda x: (tf.identity(x), lambda dx: dx * factor))(loss)


def _loss_of_any_kind(original, loss, y_true, y_pred, sample_weight=None):
    """Computes a Keras loss so that its mean over the replicas, weighted by examples, is that of the global batch."""
    replica, arguments = replica_state.current_replica(), (y_true, y_pred, sample_weight)
    with call_sites.inside(annotate.LOSS) as site:
        if replica is None or replica.recording.is_whole or not (replica.has_other_parts or replica.merges):
            return original(loss, *arguments)
        if trace := trace_lib.current():
            kind, _ = batch_functions.classify_loss(loss, *arguments)
            with compat.replaced(replica.recording, is_whole=True):
                result = original(loss, *arguments)
            return annotate.loss(trace, site, trace_lib.with_masks(arguments), result, kind)
        is_declared = replica.is_declared_sum or (replica.recording.has_gathered and replica.is_declared)
        if replica.recording.in_loss_object or is_declared or site in call_sites.verdict().unweighted:
            with compat.replaced(replica.recording, is_whole=True):
                return original(loss, *arguments)
        with compat.replaced(replica.recording, in_loss_object=True):
            result = _weighted_loss(replica, original, loss, *arguments)
        return adjustments.adjusted(site, [result])[0]


def _weighted_loss(
    replica: replica_state.ReplicaState,
    original: Callable[..., tf.Tensor],
    loss: keras.Loss,
    y_true: object,
    y_pred: object,
    sample_weight: object,
) -> tf.Tensor:
    kind, verdict = batch_functions.classify_loss(loss, y_true, y_pred, sample_weight)
    if replica.padding is not None and not (
        verdict.has_only_rows(kind) and replica.recording.in_compiled_loss
    ):
        raise Unmaskable
    if replica.pulled is not None and replica.round is None:
        return _loss_of_any_kind_in_a_round(replica, kind, original, loss, y_true, y_pred, sample_weight)
    if kind not in batch_functions.UNDIVIDED:
        with contextlib.suppress(call_sites.TraceMismatch), call_sites.following(verdict):
            if kind is Kind.ROWS:
                return original(loss, y_true, y_pred, sample_weight)
            with compat.replaced(replica.recording, is_whole=True):
                value = original(loss, y_true, y_pred, sample_weight)
            share = tf.cast(replica.share, value.dtype)
            value = tf.math.divide_no_nan(value, share) if kind is Kind.SUM else value
            return value if replica.weighs_total else value * share
    given = [y_true, y_pred] if sample_weight is None else [y_true, y_pred, sample_weight]
    function = functools.partial(custom_tapes.gathered_loss, replica, functools.partial(original, loss))
    return whole_batch.loss_on_all_rows(replica, loss.name, function, given, verdict)


def _loss_of_any_kind_in_a_round(replica, kind, original, loss, y_true, y_pred, sample_weight):
    before = len(replica.recording.reductions)
    value = original(loss, y_true, y_pred, sample_weight)
    if kind in batch_functions.UNDIVIDED:
        replica.recording.reductions[before:] = [("whole", loss.name)]
    if kind is Kind.MEAN:
        replica.recording.reductions[before:] = [("mean", None)]
    if kind is not Kind.SUM:
        return value
    replica.recording.reductions[before:] = [("sum", None)]
    return value * replica.round_size


def _loss_of_a_push(replica, original, values, sample_weight, mask, reduction, dtype):
    """Reduces a loss on a worker of parameter servers, and notes how pushes of a round then add up.

    The pushes of a round are averaged by rows. A sum over rows is multiplied by their number, and so comes out whole.
    """
    loss = original(values, sample_weight, mask, reduction, dtype)
    if reduction == "sum" and len(keras.ops.shape(values)):
        replica.recording.reductions.append(("sum", None))
        return loss * replica.round_size if replica.round_size > 1 else loss
    if _is_summed_by_the_tape(replica, loss, reduction):
        replica.recording.reductions.append(("sum", None))
        return _with_scaled_gradient(loss, replica.round_size)
    denominator = _own_denominator(values, sample_weight, mask, reduction, dtype)
    replica.recording.reductions.append(("mean", None) if denominator is None else ("own", denominator))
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
    replica.recording.in_compiled_loss = True
    if compat.KERAS_LOGS_OUTPUTS_BY_ROWS:
        replica.recording.logged_rows = keras.ops.shape(keras.tree.flatten(y_pred)[0])[0]
    _wrap_own_calls(compiled)
    try:
        return original(compiled, y_true, y_pred, sample_weight)
    finally:
        replica.recording.in_compiled_loss, replica.recording.logged_rows = False, None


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
    if replica is None or not replica.weighs_total or trace_lib.current():
        return original(optimizer, loss)
    verdict = replica.verdict
    if verdict.is_analyzed:
        # The analysis assumes that gradients are weighted where they are applied.
        is_scaled = isinstance(optimizer, keras.optimizers.LossScaleOptimizer)
        is_custom = verdict.is_custom_step or replica.is_declared
        if (is_custom and not is_scaled) or verdict.adjustments or replica.is_declared_sum:
            return original(optimizer, loss)
    weight = tf.identity(tf.cast(replica.share, loss.dtype), name="share_of_rows")
    replica.recording.weights.append(weight)
    return original(optimizer, loss * weight)


@call_sites.forwards_user_calls
def _compute_average_loss(original, per_example_loss, sample_weight=None, global_batch_size=None):
    loss = original(per_example_loss, sample_weight, global_batch_size)
    replica = replica_state.distributed_replica()
    if replica is None:
        return loss
    verdict = replica.verdict
    is_analyzed = verdict.is_analyzed and verdict.declared is not Kind.MEAN
    if replica.recording.in_loss_object or replica.recording.is_whole or is_analyzed:
        return loss if global_batch_size is not None else loss * replica.num_believed
    share = tf.cast(replica.share, loss.dtype)
    if global_batch_size is not None:
        # A sum over rows, divided by a number that is the same everywhere.
        return tf.math.divide_no_nan(loss, share) if replica.weighs_total else loss
    mean = loss * replica.num_believed
    return mean if replica.weighs_total else mean * share


def _scale_regularization_loss(original, regularization_loss):
    loss = original(regularization_loss)
    replica = replica_state.distributed_replica()
    if replica is None:
        return loss
    whole = loss * replica.num_believed
    return whole if replica.weighs_total else whole * tf.cast(replica.share, loss.dtype)
