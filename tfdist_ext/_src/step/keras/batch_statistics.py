"""Computes the statistics of `BatchNormalization` over the global batch, with one all-reduce in each pass.

Only the layer's mean and variance are intercepted, on the thread that runs a replica. Keras computes the rest.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import planning, values
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.analysis.values import Rows, Shared, Unknown, Value
from tfdist_ext._src.step.keras import differences, known_code, replica_collectives
from tfdist_ext._src.step.keras.hooks import is_synchronous, is_tpu
from tfdist_ext._src.step.plan import Replan, StepPlan
from tfdist_ext._src.step.replica_state import ReplicaState

_Moments = tuple[tf.Tensor, tf.Tensor]
MATCH = "remove `match_single_device=False` or --no-match-single-device"
_NESTED = "`BatchNormalization` runs inside a branch, a loop or a nested `tf.function`"
_UNNEST = "call the layer outside of `tf.cond`, `tf.while_loop` and nested `tf.function`s"
_FEW_EXAMPLES = 8
_warned: weakref.WeakSet[keras.Model] = weakref.WeakSet()


class _NeedsWholeBatch(Replan):
    """A layer needs global statistics where the replicas cannot communicate."""

    def revise(self, plan: StepPlan) -> StepPlan:
        verdict = plan.verdict.on_whole_batch(_NESTED, remedy=f"For speed, {_UNNEST}.")
        return dataclasses.replace(plan, verdict=verdict)


def intercepting(obstacles: list[Unknown] | None = None) -> contextlib.AbstractContextManager[None]:
    """Returns a context for a replica's code in the current graph. An analysis collects its `obstacles`."""
    graph = tf.compat.v1.get_default_graph()

    def moments(_: str, original: Callable[..., _Moments], arguments: dict[str, Any]) -> _Moments:
        layer, inputs, mask = arguments["self"], arguments["inputs"], arguments["mask"]
        replica, trace = replica_state.current_replica(), trace_lib.current()
        if replica is None or not _has_peers(replica):
            return original(**arguments)
        if not (layer.synchronized or replica.strategy.match_single_device):
            # The analysis makes the reductions of a subclass global, like those of any custom layer.
            is_local = known_code.is_per_example(layer) or replica.is_declared or replica.capture is None
            if is_local and trace is None:
                differences.note("`BatchNormalization` uses the statistics of each replica", MATCH)
            return original(**arguments)
        is_nested = tf.compat.v1.get_default_graph() is not graph
        if trace is not None:
            if is_nested and obstacles is not None:
                obstacles.append(Unknown(_NESTED, remedy=f"For speed, {_UNNEST}."))
            return _annotated(trace, layer, inputs, mask)
        if not is_nested:
            return _global_moments(replica, layer, inputs, mask)
        # An abandoned trace cannot take back the gradients that it has applied.
        if replica.cores or (replica.capture is not None and not replica.recording.num_applications):
            raise _NeedsWholeBatch
        if mask is not None or not layer.synchronized:
            raise ValueError(
                f"Layer `{layer.name}` would use the statistics of each replica, because {_NESTED}. To match one "
                f"device, {_UNNEST}. To accept the difference, pass `match_single_device=False` to the strategy, "
                "and remove `synchronized=True`."
            )
        return original(**arguments)

    return compat.intercepting_operations((compat.BATCH_MOMENTS,), moments)


def _has_peers(replica: ReplicaState) -> bool:
    """Returns whether other replicas compute the rest of the batch at the same time."""
    strategy = replica.strategy
    if is_tpu(strategy):
        return replica.is_part and not replica.has_whole_batch
    if not is_synchronous(strategy) or strategy.extended.groups.layout.pipeline > 1:
        return False
    return min(replica.num_replicas, strategy.num_replicas_in_sync) > 1 and not replica.has_whole_batch


def _annotated(
    trace: trace_lib.Trace, layer: keras.Layer, inputs: tf.Tensor, mask: tf.Tensor | None
) -> _Moments:
    """Returns stand-ins for global statistics. Those of a tensor that all replicas share equal its local ones."""
    trace.collectives.add("moments")
    given = inputs if mask is None else tf.where(tf.cast(mask, tf.bool)[..., None], inputs, 0)
    channels = layer.axis % inputs.shape.rank

    def annotation(_: Value) -> Value:
        trace.note_batch_wide()
        value = trace.value(given)
        trace.verdict.has_custom_exchanges |= not planning.is_batch(value)
        if values.is_constant(value) or (
            isinstance(value, Rows) and not value.degree and value.axis != channels
        ):
            return Shared()
        return values.merged_unknown([value]) or values.unresolved(result.op, [value])

    result = trace.stand_in(tf.reduce_mean(given, _axes(layer, inputs)), annotation)
    return result, result


def _axes(layer: keras.Layer, inputs: tf.Tensor) -> list[int]:
    return [axis for axis in range(inputs.shape.rank) if axis != layer.axis % inputs.shape.rank]


def _global_moments(
    replica: ReplicaState, layer: keras.Layer, inputs: tf.Tensor, mask: tf.Tensor | None
) -> _Moments:
    kept = mask
    if replica.padding is not None:
        examples = replica.padding.mask_of(inputs)[..., 0]
        kept = examples if mask is None else examples & tf.cast(mask, tf.bool)
    own = _local_moments(inputs, kept, _axes(layer, inputs), layer.moving_mean.shape[0])[None]
    # Each replica fills its own row. Summing squares instead would cancel out a variance that is small for its mean.
    if replica.cores is None:
        rows = tf.pad(own, [[replica.index, replica.num_replicas - 1 - replica.index], [0, 0], [0, 0]])
    else:
        rows = replica.cores.placed(own)
    counts, means, variances = tf.unstack(replica_collectives.sums(replica, [rows])[0], 3, axis=1)
    total = tf.reduce_sum(counts, 0) + (0 if mask is None else keras.config.epsilon())
    weights, centers = tf.stop_gradient(tf.math.divide_no_nan(counts, total)), tf.stop_gradient(means)
    mean = tf.reduce_sum(weights * means, 0)
    is_constant = mask is None and not layer.synchronized and _holds_mean_constant()
    offsets = centers - (tf.stop_gradient(mean) if is_constant else mean)
    return mean, tf.reduce_sum(weights * (variances + offsets * (offsets + 2 * (means - centers))), 0)


@functools.cache
def _holds_mean_constant() -> bool:
    """Returns whether second derivatives of `tf.nn.moments` ignore the mean, as they do in TensorFlow 2.20."""

    def probe() -> bool:
        with tf.device("/device:CPU:0"), tf.GradientTape() as outer:
            outer.watch(x := tf.ones([1]))
            with tf.GradientTape() as inner:
                inner.watch(x)
                variance = tf.nn.moments(x, [0])[1]
            slope = inner.gradient(variance, x)
        return bool(outer.gradient(slope, x))

    return replica_state.outside_of_everything(probe)


def _local_moments(
    inputs: tf.Tensor, mask: tf.Tensor | None, axes: Sequence[int], num_channels: int
) -> tf.Tensor:
    """Returns the count, the mean and the variance around that mean as a constant, with shape `[3, num_channels]`."""
    shape = [1 if axis in axes else num_channels for axis in range(inputs.shape.rank)]
    if mask is None:
        count = tf.fill(shape, tf.cast(tf.size(inputs, tf.int64) // num_channels, inputs.dtype))
    else:
        mask = tf.broadcast_to(tf.cast(mask, tf.bool)[..., None], tf.shape(inputs))
        count = tf.reduce_sum(tf.cast(mask, inputs.dtype), axes, keepdims=True)
    divisor = tf.maximum(count, 1)

    def kept(tensor: tf.Tensor) -> tf.Tensor:
        return tensor if mask is None else tf.where(mask, tensor, 0)

    def average(tensor: tf.Tensor) -> tf.Tensor:
        return tf.stop_gradient(tf.reduce_sum(kept(tensor), axes, keepdims=True) / divisor)

    estimate = average(inputs)
    centered = inputs - estimate
    error = average(centered)  # Of rounding in a long sum.
    mean, variance = estimate + error, tf.maximum(average(tf.square(centered)) - tf.square(error), 0)

    def gradient(upstream: tf.Tensor) -> tf.Tensor:
        _, of_mean, of_variance = tf.unstack(upstream / divisor, 3)
        return kept(kept(inputs) * (2 * of_variance) + (of_mean - 2 * of_variance * mean))

    moments = tf.custom_gradient(lambda _: (tf.stack([count, mean, variance]), gradient))(inputs)
    return tf.reshape(moments, [3, num_channels])


def has_local_statistics(model: keras.Model) -> bool:
    """Returns whether a model trains a layer that by default normalizes each part of a batch on its own."""
    return any(
        layer.trainable and not layer.synchronized and known_code.is_per_example(layer)
        for layer in compat.layers_of(model)
        if isinstance(layer, keras.layers.BatchNormalization)
    )


def warn_of_few_examples(model: keras.Model, batch_size: int) -> None:
    """Warns, once for a model, if its replicas normalize over very few examples of each global batch."""
    strategy = model.distribute_strategy
    count = strategy.num_replicas_in_sync
    if count == 1 or strategy.match_single_device or batch_size >= _FEW_EXAMPLES * count:
        return
    if model not in _warned and has_local_statistics(model):
        _warned.add(model)
        logging.warning(
            "`BatchNormalization` in model `%s` normalizes over only %.3g examples per replica, which can lower "
            "accuracy. Use a larger batch, or %s.",
            *(model.name, batch_size / count, MATCH),
        )
