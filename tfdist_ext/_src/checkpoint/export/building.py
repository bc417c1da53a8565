"""Builds a model without allocating its tables, and finds the signature with which it is served."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat

# Layers such as `Normalization` read small weights while they are built.
_MAX_ALLOCATED_ELEMENTS = 2**16


def build_unallocated(build: Callable[[], keras.Model], signature: Sequence[Any] | None) -> keras.Model:
    """Calls a function whose large matrices get no values, and builds its model for `signature` if necessary."""

    def create(next_creator: Callable[..., tf.Variable], **arguments: Any) -> tf.Variable:
        shape = tuple(arguments.get("shape") or ())
        is_large = len(shape) == 2 and None not in shape and math.prod(shape) > _MAX_ALLOCATED_ELEMENTS
        is_lazy = callable(arguments["initial_value"]) and arguments.get("dtype") is not None
        if is_large and is_lazy and not tf.distribute.has_strategy():
            return compat.UnallocatedVariable(**arguments)
        return next_creator(**arguments)

    with tf.variable_creator_scope(create):
        try:
            model = build()
        except tf.errors.OpError as error:
            raise ValueError(
                "The function `model` failed, and large weights have no values in it. If it calls the model on data, "
                f"pass `input_signature` instead, from which the model is built. The error was: {error.message}"
            ) from error
        if not isinstance(model, keras.Model):
            raise TypeError(f"The function `model` must return a Keras model; received {model!r}.")
        if signature is not None and not _is_built(model):
            _build(model, signature_of(model, signature))
    return model


def _is_built(model: keras.Model) -> bool:
    return all(layer.built for layer in compat.layers_of(model))


def _build(model: keras.Model, specs: Sequence[Any]) -> None:
    """Calls the model symbolically, and traces it if a `compute_output_shape` has failed or has hidden some layers."""
    trace = tf.function(lambda *arguments: model(*arguments), specs, autograph=False).get_concrete_function
    try:
        model(*tf.nest.map_structure(_symbolic, specs))
    except Exception:
        if not _is_built(model):
            trace()
    else:
        # Some layers cannot be traced until they have their saved vocabularies. The export's trace reports the rest.
        with contextlib.suppress(Exception):
            if not _is_built(model):
                trace()


def signature_of(model: keras.Model, given: Sequence[Any] | None) -> list[Any]:
    """Returns the `tf.TypeSpec`s of the model's arguments."""
    if given is None:
        with contextlib.suppress(AttributeError, ValueError):
            given = model.inputs if isinstance(model, keras.Sequential) else [model.input]
    if given is None:
        raise ValueError(
            f"Model `{model.name}` has no `keras.Input`, so the dtypes of its inputs are unknown. Pass "
            '`input_signature`, for example `[tf.TensorSpec([None], "int64")]`.'
        )
    return keras.tree.map_structure(_spec, list(given))


def _spec(value: object) -> tf.TypeSpec:
    if isinstance(value, tf.TypeSpec):
        return value
    if isinstance(value, keras.InputSpec) and value.shape is not None and value.dtype is not None:
        return tf.TensorSpec(value.shape, value.dtype, value.name)
    if not isinstance(value, keras.KerasTensor):
        raise TypeError(
            "Argument `input_signature` must consist of `tf.TypeSpec`s, `keras.Input`s, or `keras.InputSpec`s with a "
            f"shape and a dtype; received {value!r}."
        )
    shape = (None, *value.shape[1:])
    if value.ragged:
        return tf.RaggedTensorSpec(shape, value.dtype, value.ragged_rank, value.row_splits_dtype or tf.int64)
    return (
        tf.SparseTensorSpec(shape, value.dtype)
        if value.sparse
        else tf.TensorSpec(shape, value.dtype, value.name)
    )


def _symbolic(spec: tf.TypeSpec) -> keras.KerasTensor:
    return keras.KerasTensor(
        spec.shape,
        spec.dtype.name,
        sparse=isinstance(spec, tf.SparseTensorSpec),
        ragged=isinstance(spec, tf.RaggedTensorSpec),
    )
