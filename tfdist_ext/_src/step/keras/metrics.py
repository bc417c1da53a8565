"""Updates `Mean` and `Sum` metrics so that the replicas of a batch count as that one batch."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state, weighting
from tfdist_ext._src.step.analysis import annotate, call_sites
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.analysis.verdict import Kind
from tfdist_ext._src.step.keras import batch_functions, pushed_losses, whole_batch
from tfdist_ext._src.step.keras.hooks import hooks_of_running_loop
from tfdist_ext._src.step.padding import Unmaskable
from tfdist_ext._src.step.replica_state import ReplicaState
from tfdist_ext._src.step.rules import Rule

_Update = Callable[..., None]


@contextlib.contextmanager
def annotating_update(
    metric: keras.Metric, site: Hashable, arguments: object, kind: Kind | None
) -> Iterator[None]:
    """Annotates what a Keras metric assigns while a step is analyzed; see `annotate.metric_update`."""
    trace, scope = trace_lib.current(), compat.current_stateless_scope()
    if trace is None:
        yield
        return
    before = dict(scope.state_mapping)
    olds = {id(v): tf.convert_to_tensor(scope.get_current_value(v)) for v in metric.variables}
    yield
    for variable in metric.variables:
        if (new := scope.state_mapping.get(id(variable))) is not before.get(id(variable)):
            old = olds[id(variable)] if id(variable) in olds else scope.initial_value(variable)
            new = annotate.metric_update(trace, site, trace_lib.with_masks(arguments), old, new, kind)
            scope.add_update((variable, new))


def update_mean_of_function(
    original: _Update, metric: keras.Metric, y_true: Any, y_pred: Any, sample_weight: Any = None
) -> None:
    """Replaces `MeanMetricWrapper.update_state`; a function that does not decompose receives the global batch."""
    replica, arguments = replica_state.current_replica(), (y_true, y_pred, sample_weight)
    with call_sites.inside("metric function") as site:
        if (
            replica is None
            or not replica.weighs_total
            or replica.recording.is_whole
            or not replica.has_other_parts
        ):
            return original(metric, *arguments)
        if site in call_sites.verdict().unweighted:
            with compat.replaced(replica.recording, is_whole=True):
                return original(metric, *arguments)
        function = compat.function_of_metric(metric)
        kind, verdict = batch_functions.classify(metric, function, [y_true, y_pred])
        if trace_lib.current():
            with (
                annotating_update(metric, site, arguments, kind),
                compat.replaced(replica.recording, is_whole=True),
            ):
                try:
                    return original(metric, *arguments)
                except ValueError:  # Keras weights a scalar only if the batch size is statically 1.
                    return keras.metrics.Mean.update_state(metric, function(y_true, y_pred))
        if replica.padding is not None and not verdict.has_only_rows(kind):
            raise Unmaskable
        if replica.share is None:
            if kind in batch_functions.UNDIVIDED:
                replica.recording.other_metrics.append(metric.name)
            with compat.replaced(replica.recording, is_whole=True, feeds_sum=kind is Kind.SUM):
                return original(metric, *arguments)
        weight = None if kind is Kind.ROWS else _weight_of_rows(replica, metric, y_pred, sample_weight)
        if kind not in batch_functions.UNDIVIDED and weight is None:
            with (
                call_sites.following(verdict),
                compat.replaced(replica.recording, is_whole=True, feeds_sum=kind is Kind.SUM),
            ):
                return original(metric, *arguments)
        values = tf.convert_to_tensor(
            whole_batch.on_all_rows(replica, metric.name, function, [y_true, y_pred], verdict)
        )
        if len(values.shape) and weight is None:  # The values need not be one for each example.
            weight = tf.fill(tf.shape(values)[:1], tf.cast(replica.share, metric.dtype))
        elif len(values.shape):
            values = whole_batch.rows_of_this_replica(replica, values)
        elif weight is not None:
            weight = _weight_of_only_row(replica, metric, weight)
        with compat.replaced(replica.recording, is_whole=True):
            return keras.metrics.Mean.update_state(metric, values, weight)


def _weight_of_rows(
    replica: ReplicaState, metric: keras.Metric, y_pred: Any, sample_weight: Any
) -> tf.Tensor | None:
    """Returns what a metric weights this replica's rows by, its mask among it; None if nothing does."""
    weight = compat.KerasLossModule.apply_mask(
        sample_weight, compat.keras_mask(y_pred), dtype=metric.dtype, reduction="sum"
    )
    return None if weight is None else keras.ops.convert_to_tensor(weight)[: replica.num_rows]


def _weight_of_only_row(replica: ReplicaState, metric: keras.Metric, weight: tf.Tensor) -> tf.Tensor:
    """Returns the weight of a number that stands for a whole batch, which Keras only knows for a batch of one row."""
    tf.debugging.assert_less_equal(
        tf.reduce_sum(replica.rows),
        tf.ones([], tf.int64),
        f"The metric `{metric.name}` returns one number for a batch, but the examples have a mask or weights. "
        "Return a value per example, or compile it with `metrics=` and without a mask.",
    )
    return tf.reduce_sum(weight)


def update_mean(original: _Update, metric: keras.Metric, values: Any, sample_weight: Any = None) -> None:
    """Replaces `Mean.update_state`: one scalar per replica counts as one scalar for the global batch."""
    replica, values = replica_state.current_replica(), keras.ops.convert_to_tensor(values)
    with call_sites.inside("mean") as site:
        if replica is None or len(values.shape):
            return original(metric, values, sample_weight)
        sample_weight = replica.recording.logged_rows if sample_weight is None else sample_weight
        if replica_state.distributed_replica() is None or not replica.weighs_total:
            _note_number_of_a_push(replica, site, sample_weight, metric)
            return original(metric, values, sample_weight)
        if replica.padding is not None and sample_weight is not None:  # Keras weights a loss by its rows.
            sample_weight = replica.num_rows
        weight = tf.cast(replica.share, metric.dtype) if sample_weight is None else sample_weight
        return original(metric, _as_mean(replica, site, tf.cast(values, metric.dtype)), weight)


def update_sum(original: _Update, metric: keras.Metric, values: Any, sample_weight: Any = None) -> None:
    """Replaces `Sum.update_state`: one scalar per replica adds the scalar of the global batch."""
    replica, values = replica_state.current_replica(), keras.ops.convert_to_tensor(values)
    with call_sites.inside("sum") as site:
        if replica is None or len(values.shape):
            return original(metric, values, sample_weight)
        if replica_state.distributed_replica() is None or not replica.weighs_total:
            if hooks_of_running_loop() is not None:  # In a custom loop, every call adds its own scalar.
                _note_number_of_a_push(replica, site, sample_weight, metric)
        elif not _is_sum(replica, site):
            values = weighting.times(_as_mean(replica, site, tf.cast(values, metric.dtype)), replica.share)
        return original(metric, values, sample_weight)


def _is_sum(replica: ReplicaState, site: Hashable) -> bool:
    is_declared = replica.is_declared_sum and not replica.recording.is_whole
    return replica.recording.feeds_sum or is_declared or site in call_sites.verdict().summed_metrics


def _as_mean(replica: ReplicaState, site: Hashable, value: tf.Tensor) -> tf.Tensor:
    """Returns a scalar whose mean over the replicas, weighted by examples, is that of the global batch."""
    if trace := trace_lib.current():
        return annotate.metric_scalar(trace, site, value)
    return (
        tf.math.divide_no_nan(value, tf.cast(replica.share, value.dtype)) if _is_sum(replica, site) else value
    )


def _note_number_of_a_push(
    replica: ReplicaState, site: Hashable, sample_weight: Any, metric: keras.Metric
) -> None:
    """Records how the parameter servers combine the scalars of a round, whose pushes do not know their share."""
    if replica.pulled is None or replica.round_size == 1:
        return
    is_sum = _is_sum(replica, site)
    if sample_weight is None:
        averaged = [variable for variable in metric.variables if not (is_sum and variable is metric.total)]
        replica.recording.rules.update((id(variable), Rule.MEAN_OF_CHANGES) for variable in averaged)
    elif is_sum and not call_sites.verdict().is_all_sums:
        replica.recording.other_metrics.append(metric.name)
    elif is_sum or pushed_losses.are_all_sums(replica) or pushed_losses.has_own_weight(replica):
        replica.recording.rules[id(metric.total)] = Rule.CHANGE_PER_EXAMPLE
