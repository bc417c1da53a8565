"""Builds a model and its optimizer with variables that have shapes but no values."""

from __future__ import annotations

import collections
import contextlib
import functools
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat


class Unallocated(NamedTuple):
    """A built model, the `tf.TensorSpec`s of a global batch, and the optimizer's slots by `id` of their weight."""

    model: keras.Model
    inputs: Any
    slots: dict[int, list[keras.Variable]]


@contextlib.contextmanager
def building(build_model: Callable[[], keras.Model], inputs: Any, batch_size: int) -> Iterator[Unallocated]:
    """Yields the model, and afterwards restores the global state that determines names and initial values."""
    created: dict[int, tf.Variable] = {}
    max_elements = compat.MAX_READABLE_ELEMENTS

    def create(next_creator: Callable[..., tf.Variable], **arguments: Any) -> tf.Variable:
        if callable(arguments["initial_value"]) and arguments.get("shape") and arguments.get("dtype"):
            if arguments["trainable"] or math.prod(arguments["shape"]) > max_elements:
                next_creator = compat.UnallocatedVariable
        variable = next_creator(**arguments)
        return created.setdefault(id(variable), variable)

    with compat.isolated_keras_state(), tf.variable_creator_scope(create):
        try:
            model = build_model()
        except tf.errors.FailedPreconditionError as error:
            raise ValueError(
                "`build_model` read a weight, but weights have no values during an estimate. Do not call the model on "
                "data there; pass `input_spec` to have it built."
            ) from error
        if not isinstance(model, keras.Model) or not model.compiled or model.optimizer is None:
            raise ValueError(
                f"`build_model` must return a model compiled with an optimizer; received {model!r}."
            )
        # An optimizer from elsewhere would be left with slots that have no values.
        if any(
            one.built or id(compat.stored(one.variables[0])) not in created
            for one in compat.innermost_optimizers(model.optimizer)
        ):
            raise ValueError(
                "`build_model` must create a new model and optimizer, and not build the optimizer."
            )
        inputs = _batch_spec(model, inputs, batch_size)
        if not all(layer.built for layer in compat.layers_of(model)):
            model(tf.nest.map_structure(lambda spec: keras.KerasTensor(spec.shape, spec.dtype.name), inputs))
        max_elements = 0
        yield Unallocated(model, inputs, _build_optimizer(model))


def _batch_spec(model: keras.Model, inputs: Any, batch_size: int) -> Any:
    def batched(spec: Any) -> tf.TensorSpec:
        is_dense = isinstance(spec, (tf.TensorSpec, keras.KerasTensor)) and bool(spec.shape)
        if not is_dense or None in tuple(spec.shape)[1:]:
            raise ValueError(
                f"The estimate requires dense inputs of known shape; model `{model.name}` has {spec!r}. Pass the "
                'largest shape, for example `input_spec=tf.TensorSpec([None, 512], "int32")`.'
            )
        return tf.TensorSpec([batch_size, *spec.shape[1:]], spec.dtype)

    if inputs is None:
        with contextlib.suppress(AttributeError, ValueError):
            inputs = model.inputs[0] if len(model.inputs) == 1 else model.inputs
        with contextlib.suppress(AttributeError, ValueError):
            inputs = model.input  # Keeps the structure, but only functional models have it.
    return tf.nest.map_structure(batched, inputs)


def _build_optimizer(model: keras.Model) -> dict[int, list[keras.Variable]]:
    slots: dict[int, list[keras.Variable]] = collections.defaultdict(list)

    def add_slot(
        add: Callable[..., Any], reference_variable: Any, *args: Any, **kwargs: Any
    ) -> keras.Variable:
        slots[id(reference_variable)].append(slot := add(reference_variable, *args, **kwargs))
        return slot

    with contextlib.ExitStack() as stack:
        for optimizer in compat.innermost_optimizers(model.optimizer):
            recording = functools.partial(add_slot, optimizer.add_variable_from_reference)
            stack.enter_context(compat.replaced(optimizer, add_variable_from_reference=recording))
        model.optimizer.build(model.trainable_variables)
    return slots
