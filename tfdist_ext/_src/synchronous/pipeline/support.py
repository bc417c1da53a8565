"""Builds a pipelined model, and rejects what micro-batches cannot compute exactly."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NoReturn

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.sharding.worker_layout import FOR_ANY_MODEL
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import source_lines
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.capture import Application
from tfdist_ext._src.step.keras import (
    analyzed_steps,
    batch_statistics,
    building,
    differences,
    known_code,
    longest_examples,
)
from tfdist_ext._src.step.keras.draws import stateful
from tfdist_ext._src.synchronous.pipeline import weights
from tfdist_ext._src.synchronous.pipeline.model import PipelineModel, build_for

COUPLED = "a layer, loss or metric combines the examples of a batch"
PER_EXAMPLE = (
    "Use layers, losses and metrics that are computed per example, or remove `pipeline` from the layout."
)


def reject(model: keras.Model, reason: str, remedy: str = PER_EXAMPLE) -> NoReturn:
    """Raises `NotImplementedError`."""
    raise NotImplementedError(
        f"Pipeline parallelism is unsupported for model `{model.name}`, because {reason}. {remedy}"
    )


def check_draws(model: keras.Model, graph: tf.Graph) -> None:
    """Raises an error for stateful random operations that have reproducible numbers on one device."""
    for op in source_lines.with_inner(graph.get_operations()):
        is_seeded = op.type in compat.STATEFUL_RANDOM and (op.get_attr("seed") or op.get_attr("seed2"))
        if op.type == "RngReadAndSkip" or (
            is_seeded and stateful.is_reproducible(op.get_attr("seed"), bool(model.jit_compile))
        ):
            reason = f"the stateful random operation {source_lines.place_of(op)} would differ from one device"
            reject(model, reason, "Use `keras.random` with a `SeedGenerator`.")


def check_model(model: keras.Model) -> None:
    """Raises an error for what is unsupported whatever the data is."""
    if not isinstance(model, PipelineModel):
        raise ValueError(
            f"{model.distribute_strategy.extended.groups.layout} requires a `tfdist_ext.PipelineModel`; model "
            f"`{model.name}` is a `{type(model).__name__}`. Pass its layers to `PipelineModel`, or remove `pipeline`. "
            + FOR_ANY_MODEL
        )
    for method in ("call", "train_step", "test_step", "predict_step", "compute_loss"):
        if not known_code.is_known(getattr(model, method)):
            reject(
                model,
                f"it overrides `{method}`",
                "Move that code into blocks, or pass the loss to `compile`.",
            )
    if model.activity_regularizer is not None:
        reject(model, "it has an `activity_regularizer`", "Set it on the last block.")
    if any(
        isinstance(value, tf.random.Generator)
        for layer in compat.layers_of(model)
        for value in vars(layer).values()
    ):
        reject(model, "a layer has a `tf.random.Generator`", "Use a `keras.random.SeedGenerator`.")
    for layer in compat.layers_of(model):
        for option in ("stateful", "synchronized"):
            if getattr(layer, option, False) is True:
                reject(model, f"layer `{layer.name}` has `{option}=True`", "Remove that argument.")
    for weight in model.trainable_weights:
        if sparse_gradients.is_lazy(weight) or weight.overwrite_with_gradient:
            reject(model, f"`{weight.path}` has lazy or float8 updates", "Use the ordinary Keras layer.")


def build(model: keras.Model, specs: Any) -> None:
    """Creates the variables of the blocks, the metrics and the optimizer."""
    check_model(model)
    build_for(model, keras.utils.unpack_x_y_sample_weight(specs)[0])
    if not compat.is_built(model):
        with weights.unallocated(model), compat.replaced(model, optimizer=None):
            building.build(model, model.distribute_strategy, specs)
        if model.optimizer is not None and not model.optimizer.built:
            with model.distribute_strategy.scope():
                model.optimizer.build(model.trainable_variables)


def total(losses: Sequence[tf.Tensor]) -> tf.Tensor:
    """Adds up losses as `keras.Model.compute_loss` does."""
    terms = [tf.cast(tf.reduce_sum(x) if x.shape.rank else x, keras.config.floatx()) for x in losses]
    return sum(terms[1:], terms[0]) if terms else tf.zeros([], keras.config.floatx())


def added_losses(model: keras.Model) -> list[tf.Tensor]:
    """Returns the scalars that layers have passed to `add_loss` in the current stateless scope."""
    return [compat.aggregate_added_loss(model, loss) for loss in compat.current_stateless_scope().losses]


def score(model: keras.Model, batch: Any, outputs: Any) -> list[tf.Tensor]:
    """Updates the compiled metrics, and returns the compiled loss if there is one."""
    x, y, sample_weight = keras.utils.unpack_x_y_sample_weight(batch)
    compiled = compat.compiled_loss_of(model)
    loss = None if compiled is None else compiled(y, outputs, sample_weight)
    if loss is not None and loss.shape.rank:
        reject(model, "its loss is not reduced to a scalar", 'Pass `reduction="sum"` to the loss.')
    model.compute_metrics(x, y, outputs, sample_weight=sample_weight)
    return [] if loss is None else [loss]


def verdict_of(model: keras.Model, method: str, specs: Any) -> Verdict:
    """Returns how the results of micro-batches combine. The verdict's only log is the loss without regularizers."""
    padding: list[source_lines.Line | None] = []

    def step(batch: Any) -> Any:
        with longest_examples.noticing(lambda: padding.append(source_lines.current_line())):
            outputs = model(keras.utils.unpack_x_y_sample_weight(batch)[0], training=method == "train_step")
        if method == "predict_step":
            return outputs
        loss = total([*added_losses(model), *score(model, batch, outputs)])
        if method == "train_step" and (replica := replica_state.current_replica()):
            # Also checks custom gradients.
            replica.capture.apply(replica, Application(model.optimizer, "apply", [], [], [loss]))
        return loss

    if known_code.declared_reduction(model, method) not in (None, "mean"):
        reject(model, 'it declares a reduction other than "mean"', "Remove `tfdist_ext.batch.reduction`.")
    with weights.unallocated(model):
        verdict = analyzed_steps.verdict_of(model.distribute_strategy, model, method, specs, step=step)
    if verdict.coupling and verdict.is_inconclusive:
        remedy = "If that code treats each example independently, decorate it with `@tfdist_ext.batch.per_example`."
        reject(model, verdict.coupling, remedy)
    if verdict.coupling or verdict.communicates or verdict.gathers_explicitly:
        reject(model, verdict.coupling or COUPLED)
    if padding and not longest_examples.is_padded_by(model):
        cause = f"the code at {padding[0]} pads to the longest example of each micro-batch"
        _differ(model, cause, "pass `shape` to `to_tensor`")
    return verdict


def check_micro_batches(model: keras.Model, *, trains: bool) -> None:
    """Raises `ValueError` for a layer whose result depends on how a batch is divided, unless the user accepts that."""
    if trains and batch_statistics.has_local_statistics(model):
        cause = "`BatchNormalization` uses the statistics of each micro-batch"
        _differ(model, cause, "use `LayerNormalization`, or `shard_weights=True` instead of a pipeline")
    if longest_examples.is_padded_by(model):
        cause = "`TextVectorization` pads to the longest example of each micro-batch"
        _differ(model, cause, longest_examples.FIX_LENGTH)


def _differ(model: keras.Model, cause: str, remedy: str) -> None:
    if model.distribute_strategy.match_single_device:
        raise ValueError(
            f"Model `{model.name}` would differ from one device in a pipeline: {cause}. To match, {remedy}. To accept "
            "the difference, pass `match_single_device=False` to the strategy."
        )
    differences.note(cause, remedy)
