"""Decides whether a step can run on padded batches, and keeps the padding out of its metrics."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.keras import gathered_calls, known_code
from tfdist_ext._src.step.padding import Padding, Unmaskable


def is_possible(model: keras.Model, method: str, verdict: Verdict) -> bool:
    """Returns whether only compiled losses and metrics, and `BatchNormalization`, combine the examples of a step.

    These raise `Unmaskable` when they are traced, if they cannot leave the padding out.
    """
    if verdict.needs_others or verdict.needs_static_shapes or verdict.declared or verdict.is_inconclusive:
        return False
    if (
        verdict.has_custom_terms
        or verdict.has_custom_exchanges
        or verdict.unweighted
        or verdict.summed_metrics
    ):
        return False
    layers = compat.layers_of(model)
    if any(vars(layer).get("stateful") for layer in layers):
        return False
    of_layers = {id(v) for layer in layers if layer is not model for v in layer.metrics_variables}
    compiled = set(map(id, model.metrics_variables)) - of_layers
    if any(rule != "same" and key not in compiled for key, rule in verdict.updates.items()):
        return False
    if method == "predict_step":
        return True
    updates = [model.compute_metrics, *(metric.update_state for metric in known_code.metrics_of(model))]
    has_activity_loss = any(layer.activity_regularizer is not None for layer in layers)
    is_custom = known_code.is_custom_step(model, method)
    return all(map(known_code.is_known, updates)) and not (has_activity_loss or is_custom)


@contextlib.contextmanager
def of_metrics(model: keras.Model, padding: Padding | None) -> Iterator[None]:
    """Leaves the padding out of the updates of a model's compiled metrics."""
    metrics = compat.compiled_metrics(model)
    with contextlib.ExitStack() as stack:
        if padding is not None and metrics is not None:
            update = _without_padding(metrics, metrics.update_state, padding)
            stack.enter_context(compat.replaced(metrics, update_state=update))
        yield


def _without_padding(
    metric: keras.Metric, update: Callable[..., None], padding: Padding
) -> Callable[..., None]:
    """Fills the padding with the first row, and subtracts what that row adds to each variable.

    The variables of Keras' metrics are sums over examples, but the metrics differ in how they apply weights.
    """

    def first_row(_: Hashable, tensor: tf.Tensor) -> tf.Tensor:
        return tensor[:1]

    def filled(_: Hashable, tensor: tf.Tensor) -> tf.Tensor:
        return tf.where(padding.mask_of(tensor), tensor, tensor[:1])

    def update_examples(*args: Any, **kwargs: Any) -> None:
        def update_with(change: Callable[[Hashable, tf.Tensor], tf.Tensor]) -> list[tf.Tensor]:
            changed_args, changed_kwargs = gathered_calls.map_tensors(change, (args, kwargs))
            update(*changed_args, **changed_kwargs)
            return [tf.convert_to_tensor(variable) for variable in metric.variables]

        totals = update_with(filled)
        for variable, total in zip(metric.variables, totals, strict=True):
            if variable.aggregation != "sum":
                raise Unmaskable
            variable.assign(tf.zeros_like(total))
        count = padding.size - padding.num_examples
        for variable, total, one in zip(metric.variables, totals, update_with(first_row), strict=True):
            # That row is also an example, so the true total is not finite either if it is not.
            is_finite = tf.math.is_finite(tf.cast(one, tf.float32))
            variable.assign(total - tf.cast(count, one.dtype) * tf.where(is_finite, one, tf.zeros_like(one)))

    return update_examples
