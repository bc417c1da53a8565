"""Recognizes code that needs no analysis: Keras' own, and steps with a declared reduction."""

from __future__ import annotations

import contextlib
import functools
import inspect
import re
from collections.abc import Callable

import keras

from tfdist_ext._src.base import compat

DECLARATION = "_tfdist_ext_reduction"
PER_EXAMPLE = "_tfdist_ext_per_example"
BATCH_WIDE_FUNCTIONS = ("dice", "tversky", "circle")
_ELEMENTWISE_NOISE = (
    keras.layers.Attention, keras.layers.GaussianDropout, keras.layers.GaussianNoise, keras.layers.GRUCell,
    keras.layers.LSTMCell, keras.layers.SimpleRNNCell,
)  # fmt: skip
_OVER_LAST_AXIS = (keras.activations.softmax, keras.activations.log_softmax, keras.activations.sparsemax)


def is_known(function: object) -> bool:
    """Returns whether a function, method or object is defined by Keras or by this package."""
    module = getattr(function, "__module__", None) or ""
    return module.split(".")[0] in ("keras", "tfdist_ext")


def is_per_example(layer: keras.Layer, rank: int | None = None) -> bool:
    """Returns whether a layer and its sublayers are Keras' own, configured to keep examples apart.

    `BatchNormalization` counts as such, because per-replica statistics are its documented behavior.

    Args:
        layer: A layer or a model.
        rank: The rank of its input, if known.
    """
    return all(_is_per_example(part, rank) for part in compat.layers_of(layer))


def _overrides_helpers(layer_class: type) -> bool:
    """Returns whether a subclass replaces a method that an inherited `call` may use, such as `convolution_op`."""
    bases = [base for base in layer_class.__mro__ if is_known(base)]
    return not is_known(layer_class) and any(
        inspect.isfunction(method := getattr(layer_class, name, None)) and not is_known(method)
        for name in set(dir(bases[0])) - set(dir(keras.Layer))
    )


def _is_per_example(layer: keras.Layer, rank: int | None) -> bool:
    settings = vars(layer)
    functions = [
        settings.get(name) for name in ("activation", "recurrent_activation", "activity_regularizer")
    ]
    ranks = compat.input_ranks(layer) if rank is None else {rank}
    return (
        is_known(layer.call)
        and (isinstance(layer, keras.Model) or not _overrides_helpers(type(layer)))
        and not isinstance(layer, (keras.layers.Lambda, keras.layers.TFSMLayer))
        and all(is_known(function) for function in functions if callable(function))
        and all(isinstance(operation, keras.Layer) for operation in getattr(layer, "operations", ()))
        and not _may_mix_examples(layer, ranks)
    )


def _may_mix_examples(layer: keras.Layer, ranks: set[int]) -> bool:
    """Returns whether one of Keras' layers may take the batch axis for another one, given the ranks of its inputs."""
    settings, layers = vars(layer), keras.layers
    axes = keras.tree.flatten([settings.get("axis"), settings.get("axes"), compat.attention_axes(layer)])
    if any(axis == 0 or -axis in ranks for axis in axes if isinstance(axis, int)):
        return True
    if isinstance(layer, (layers.Attention, layers.MultiHeadAttention, layers.GroupQueryAttention)):
        return max(ranks, default=3) < 3
    if isinstance(layer, layers.EinsumDense):
        inputs, kernel, outputs = re.split(",|->", layer.equation)
        return inputs[0] != outputs[0] or inputs[0] in kernel.strip(".")
    if isinstance(layer, compat.ImageLayer):  # An input of rank 3 is one image.
        mixes = any(
            kind.__name__ in ("CutMix", "MixUp", "Mosaic", "RandomElasticTransform")
            for kind in type(layer).__mro__
        )
        return mixes or max(ranks, default=0) == 3
    return 1 in ranks and settings.get("activation") in _OVER_LAST_AXIS


def draws_along_first_axis(model: keras.Model) -> bool:
    """Returns whether the first axis of every draw that Keras' own layers make in a model is that of their input."""
    for layer in compat.layers_of(model):
        settings = vars(layer)
        if isinstance(layer, keras.layers.Dropout):
            if layer.noise_shape is not None and list(layer.noise_shape[:1]) != [None]:
                return False
        elif not isinstance(layer, _ELEMENTWISE_NOISE) and any(
            isinstance(value, keras.random.SeedGenerator) for value in settings.values()
        ):
            return False
    return True


def is_seed(variable: keras.Variable) -> bool:
    """Returns whether a variable is the state of a `SeedGenerator`."""
    return variable.name == "seed_generator_state"


def is_per_example_function(function: Callable[..., object], rank: int) -> bool:
    """Returns whether a loss or metric function is one of Keras' that return a value for each example."""
    if not isinstance(function, functools.partial) or not is_known(function.func):
        return False
    name = getattr(function.func, "__name__", None)
    axes = keras.tree.flatten(function.keywords.get("axis", -1))
    # Keras wraps user-defined functions in lambdas of its own.
    return name not in (None, "<lambda>", *BATCH_WIDE_FUNCTIONS) and all(
        axis and axis % rank for axis in axes
    )


def metrics_of(model: keras.Model) -> list[keras.Metric]:
    """Returns a model's metrics, including those inside the container that `compile` creates."""
    metrics = [part for metric in model.metrics for part in (metric, *getattr(metric, "metrics", ()))]
    return list({id(metric): metric for metric in metrics}.values())


def is_custom_step(model: keras.Model, method: str) -> bool:
    """Returns whether a step, or the loss that it computes, is user-defined."""
    return not is_known(getattr(model, method)) or (
        method != "predict_step" and not is_known(model.compute_loss)
    )


def needs_analysis(model: keras.Model, method: str) -> bool:
    """Returns whether a step runs user-defined code other than compiled loss and metric functions."""
    if is_custom_step(model, method) or not is_per_example(model):
        return True
    if any(isinstance(layer, keras.layers.SpectralNormalization) for layer in compat.layers_of(model)):
        return True  # It assigns a trainable variable.
    updates = [model.compute_metrics, *(metric.update_state for metric in metrics_of(model))]
    return method != "predict_step" and not all(map(is_known, updates))


def has_custom_functions(model: keras.Model, method: str) -> bool:
    """Returns whether a step may call a user-defined loss or metric function that was passed to `compile`."""
    if method == "predict_step" or not model.compiled:
        return False
    given = keras.tree.flatten([model.loss, compat.metrics_given(model)])
    return any(map(is_custom_function, filter(callable, given)))


def is_custom_function(function: object) -> bool:
    """Returns whether a loss, a metric or a function of either is user-defined."""
    return not is_known(_function_of(function))


def is_declared_per_example(function: object) -> bool:
    """Returns whether a loss or a metric computes with a function that has `tfdist_ext.batch.per_example`."""
    return hasattr(_function_of(function), PER_EXAMPLE)


def _function_of(function: object) -> object:
    if isinstance(function, keras.Loss):
        is_standard = is_known(type(function).__call__)
        function = compat.function_of_loss(function) if is_standard else type(function).__call__
    elif isinstance(function, keras.metrics.MeanMetricWrapper):
        function = compat.function_of_metric(function)
    while isinstance(function, functools.partial):
        function = function.func
    return function


def runs_user_code(model: keras.Model, method: str) -> bool:
    """Returns whether a step is more than Keras' own code in a configuration that keeps examples apart."""
    return needs_analysis(model, method) or has_custom_functions(model, method)


def place_of_user_code(model: keras.Model, method: str) -> str:
    """Returns " (file:line)" for the outermost user-defined function of a step, or "" if there is none."""
    losses = [
        compat.function_of_loss(x) if isinstance(x, keras.Loss) else x
        for x in keras.tree.flatten(vars(model).get("loss"))
    ]
    layers = [layer.call for layer in compat.layers_of(model)]
    for function in (getattr(model, method), model.compute_loss, *layers, *losses):
        function = function.func if isinstance(function, functools.partial) else function
        if callable(function) and not is_known(function):
            with contextlib.suppress(AttributeError):
                code = inspect.unwrap(function).__code__
                return f" ({code.co_filename}:{code.co_firstlineno})"
    return ""


def declared_reduction(model: keras.Model, method: str) -> str | None:
    """Returns what `tfdist_ext.batch.reduction` declared for a step."""
    step = getattr(model, method)
    uses_compute_loss = is_known(step) and method != "predict_step"
    owners = (step, model.compute_loss if uses_compute_loss else None, model)
    return next(filter(None, (getattr(owner, DECLARATION, None) for owner in owners)), None)
