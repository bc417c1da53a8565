"""What must be known of Keras' models, layers, losses and optimizers that they do not tell?"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf
from keras.src.backend.common import global_state as keras_global_state
from keras.src.backend.common import masking as keras_masking
from keras.src.losses import loss as keras_loss_module
from keras.src.losses.losses import LossFunctionWrapper
from keras.src.optimizers.base_optimizer import BaseOptimizer
from keras.src.random import seed_generator
from keras.src.trainers import compile_utils

from tfdist_ext._src.base.compat import patches
from tfdist_ext._src.base.compat.versions import KERAS_LOGS_OUTPUTS_BY_ROWS

KerasBaseOptimizer = BaseOptimizer
KerasLossModule: Any = keras_loss_module
KerasCompileLoss = compile_utils.CompileLoss
KerasSeedModule: Any = seed_generator
GLOBAL_SEED_GENERATOR = "global_seed_generator"
keras_mask = keras_masking.get_keras_mask
set_keras_mask = keras_masking.set_keras_mask


def current_stateless_scope():
    """Returns the `keras.StatelessScope` of this thread, or None."""
    return keras_global_state.get_global_attribute("stateless_scope")


def in_outermost_stateless_scope() -> bool:
    """Returns whether this thread is inside exactly one `keras.StatelessScope`."""
    return (scope := current_stateless_scope()) is not None and scope.original_scope is None


def set_stateless_scope(scope) -> None:
    """Makes `scope` (or None) the `keras.StatelessScope` of this thread."""
    keras_global_state.set_global_attribute("stateless_scope", scope)


def keras_thread_state() -> dict[str, Any]:
    """Returns this thread's global Keras state, as a dictionary that other threads can modify."""
    return vars(keras_global_state.GLOBAL_STATE_TRACKER)


def attachments_of(tensor: object) -> dict[str, Any]:
    """Returns the mask and the logits that Keras attached to a tensor, by attribute name."""
    found = {name: getattr(tensor, name, None) for name in ("_keras_mask", "_keras_logits")}
    return {name: value for name, value in found.items() if value is not None}


def attach(tensor: object, attachments: dict[str, Any]) -> None:
    """Sets what `attachments_of` returns."""
    for name, value in attachments.items():
        setattr(tensor, name, value)


def function_of_loss(loss: keras.Loss) -> Callable[..., Any]:
    """Returns the function that a loss wraps, with its settings, or else its `call`."""
    if isinstance(loss, LossFunctionWrapper) and type(loss).call is LossFunctionWrapper.call:
        return functools.partial(loss.fn, **loss._fn_kwargs)
    return loss.call


# --- what variables, models and optimizers hold ---
def stored(variable):
    """Returns the `tf.Variable`, distributed or not, or `ShardedVariable` in which a Keras variable keeps its value.

    A `tf.Variable` is returned as it is.
    """
    return variable if isinstance(variable, tf.Variable) else variable._value


def store_in(variable, value) -> None:
    """Has a Keras variable keep its value in another `tf.Variable`."""
    variable._value = value


def identity_of(variable) -> str:
    """Returns by what name optimizers know a `tf.Variable`."""
    return variable._unique_id


def take_identity(variable, other) -> None:
    """Has optimizers that know `other` take a `tf.Variable` for it."""
    variable._unique_id = other._unique_id


def strategy_of(model):
    """Returns the strategy under whose scope a Keras model was made, or None."""
    return getattr(model, "_distribute_strategy", None)


def layers_of(model, include_self: bool = True) -> list:
    """Returns all layers of a model, those within layers too."""
    return list(model._flatten_layers(include_self=include_self))


ImageLayer: type = keras.layers.RandomFlip.__base__


def attention_axes(layer: keras.Layer) -> Any:
    """Returns the axes that a `MultiHeadAttention` attends over; None for other layers."""
    return vars(layer).get("_attention_axes")


def input_ranks(layer: keras.Layer) -> set[int]:
    """Returns the ranks of the inputs that a layer was built for, or has in a functional model."""
    shapes = [tensor.shape for node in layer._inbound_nodes for tensor in node.input_tensors]
    pending = [layer._build_shapes_dict or {}]
    while pending:
        shape = pending.pop()
        parts = list(shape.values() if isinstance(shape, dict) else shape or ())
        if any(isinstance(part, (dict, list, tuple, tf.TensorShape)) for part in parts):
            pending += parts
        elif parts and not isinstance(shape, dict):
            shapes.append(parts)
    return set(map(len, shapes))


def call_model(model, x, training: bool):
    """Calls a model, telling it whether it trains where it can be told."""
    return model(x, training=training) if model._call_has_training_arg else model(x)


def loss_of_batch(model, x, y, outputs, sample_weight, training: bool):
    """Computes the loss that a model was compiled with, as its own steps do."""
    return model._compute_loss(x=x, y=y, y_pred=outputs, sample_weight=sample_weight, training=training)


def build_symbolically(model, batch) -> None:
    """Has Keras make the variables of a model on a symbolic batch."""
    model._symbolic_build(data_batch=batch)


def compiled_metrics(model: keras.Model) -> keras.Metric | None:
    """Returns the container of the metrics that were passed to `compile`, if there are any."""
    return model._compile_metrics if model.compiled else None


def metrics_given(model) -> list:
    """Returns what `compile` was given as metrics, in any structure: names, functions, metrics."""
    compiled = model._compile_metrics
    return [] if compiled is None else [compiled._user_metrics, compiled._user_weighted_metrics]


def function_of_metric(metric) -> Callable:
    """Returns the function of targets and predictions whose mean a `MeanMetricWrapper` keeps."""
    return functools.partial(metric._fn, **metric._fn_kwargs)


@contextlib.contextmanager
def weighting_logged_outputs(model, rows) -> Iterator[None]:
    """Weights the logged loss of each of several outputs by `rows` where Keras does, if it knows their number.

    Args:
        model: Keras model, built.
        rows: Scalar tensor.
    """
    metrics = model._compile_loss.metrics if KERAS_LOGS_OUTPUTS_BY_ROWS and model._compile_loss else []
    with contextlib.ExitStack() as stack:
        for metric in metrics:

            def update(value, sample_weight=None, update=metric.update_state):
                return update(value, sample_weight=rows)

            metric.update_state = update
            stack.callback(metric.__dict__.pop, "update_state")
        yield


def change_losses(compiled, change: Callable) -> None:
    """Replaces each loss of Keras' `CompileLoss` by what `change` returns for it."""
    compiled._flat_losses = [entry._replace(loss=change(entry.loss)) for entry in compiled._flat_losses]


def strategies_of_variables(variables) -> list:
    """Returns the strategy of each Keras variable, None for one of no strategy."""
    return [getattr(variable._value, "_distribute_strategy", None) for variable in variables]


class _OfEachThread:
    """An attribute of layers that is another set in each thread."""

    def __init__(self, name: str):
        self._key = f"{name}_of_threads"

    def __get__(self, layer, owner=None):
        if layer is None:
            return self
        # Past the tracking of attributes, which would make a part of the model of it.
        return vars(layer).setdefault(self._key, {}).setdefault(threading.get_ident(), set())

    def __set__(self, layer, value):
        vars(layer)[self._key] = {threading.get_ident(): set(value)}


@functools.cache
def keep_losses_of_replicas_apart() -> None:
    """Lets each replica find the losses that its layers added: activity regularizers, `add_loss`.

    Replicas are traced in threads that take turns wherever they communicate, and Keras forgets the losses of a layer
    when a model that has it is called, be it by another thread.
    """
    patches.check(keras.Layer, "_loss_ids")
    keras.Layer._loss_ids = _OfEachThread("_loss_ids")


def keras_global_seed_generator():
    """Returns the generator that Keras draws from where no seed is given, or None where nobody has drawn."""
    return keras_global_state.get_global_attribute("global_seed_generator")


def is_built(model) -> bool:
    """Returns True where a Keras model has all the variables that a compiled model gets in its first step."""
    parts = [model._compile_metrics, model._compile_loss, model.optimizer] if model.compiled else []
    layers = list(model._flatten_layers())
    return all(part.built for part in [*layers, *parts] if part is not None)


def build_from_batch(model, symbolic_batch) -> None:
    """Makes the variables that `is_built` misses.

    Args:
        model: Keras model.
        symbolic_batch: Structure of `KerasTensor`, as of a batch of its dataset.
    """
    if getattr(model, "_distribute_strategy", None) is None:
        model._symbolic_build(data_batch=symbolic_batch)
    else:
        model._maybe_symbolic_build(data_batch=symbolic_batch)


def autocast_variables(layer: keras.Layer) -> list[keras.Variable]:
    """Returns the trainable variables of a layer itself that it casts to its compute dtype."""
    return [variable for variable in layer._trainable_variables if variable._autocast]
