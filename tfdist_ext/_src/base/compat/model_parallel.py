"""Private names of TensorFlow and Keras through which layers and optimizers compute on parts of variables."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

import keras
import tensorflow as tf
from keras.src.backend.common import masking, stateless_scope
from tensorflow.python.distribute import values
from tensorflow.python.eager import context, record
from tensorflow.python.ops import handle_data_util, resource_variable_ops

from tfdist_ext._src.base.compat.keras_optimizers import replaced
from tfdist_ext._src.base.compat.strategies import parts_of

_Context = contextlib.AbstractContextManager[None]


def wrap_initializer(variable: keras.Variable, wrap: Callable[[Any], Any]) -> None:
    """Changes the initializer of a variable whose creation a `keras.StatelessScope` has deferred."""
    variable._initializer = wrap(variable._initializer)


def allow_unfreezing(layer: keras.Layer) -> None:
    """Lets tapes watch the frozen weights of a layer and its sublayers, as they do if creation is not deferred.

    Keras freezes a weight after it has created a trainable `tf.Variable`. In a `keras.StatelessScope`, the
    `tf.Variable` is created later, and would never be trainable.
    """
    for variable in (v for one in layer._flatten_layers() for v in one._trainable_variables):
        for part in () if variable._value is None else parts_of(variable._value):
            for copy in part.values if isinstance(part, values.DistributedVariable) else [part]:
                copy._trainable = True


def temporary_variable(value: tf.Tensor, stands_for: tf.Variable) -> tf.Variable:
    """Returns a variable that is freed after its last use in a step, and that optimizers take for another one."""
    handle = tf.raw_ops.VarHandleOp(
        dtype=value.dtype, shape=value.shape, shared_name=context.anonymous_name()
    )
    if tf.executing_eagerly():  # Graphs that capture the handle take the shape from it.
        handle._handle_data = handle_data_util.create_handle_data(value.shape, value.dtype)
    tf.raw_ops.AssignVariableOp(resource=handle, value=value)
    variable = resource_variable_ops.BaseResourceVariable(
        trainable=False,
        shape=value.shape,
        dtype=value.dtype,
        handle=handle,
        unique_id=stands_for._unique_id,
        handle_name=stands_for.name.partition(":")[0],
    )
    if not tf.executing_eagerly():  # A function holds its variables weakly, and fails once one is deleted.
        handle.op.tfdist_ext_variable = variable
    return variable


@contextlib.contextmanager
def reading_as(variable: keras.Variable, value: tf.Tensor) -> Iterator[None]:
    """Makes reads of a variable return a tensor of another shape, also in a stateless scope."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(replaced(variable, _value=value, _shape=tuple(value.shape)))
        scope = stateless_scope.get_stateless_scope()
        if scope is not None and id(variable) in scope.state_mapping:
            stack.callback(scope.state_mapping.update, {id(variable): scope.state_mapping.pop(id(variable))})
        yield


def constrained_by(variable: keras.Variable, constraint: Callable[[Any], tf.Tensor] | None) -> _Context:
    """Returns a context in which a variable has another constraint, or none."""
    return replaced(variable, _constraint=constraint)


def record_gradient(output: tf.Tensor, source: tf.Tensor, backward: Callable[[tf.Tensor], tf.Tensor]) -> None:
    """Tells the active tapes that `backward` maps the gradient of `output` to that of `source`."""
    record.record_operation(
        "TensorParallel", [output], [source], lambda dy: [backward(tf.convert_to_tensor(dy))]
    )


def innermost_optimizers(optimizer: keras.Optimizer) -> list[keras.Optimizer]:
    """Returns the optimizers that a `LossScaleOptimizer` or `MultiOptimizer` wraps, or the optimizer itself."""
    if isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
        return innermost_optimizers(optimizer.inner_optimizer)
    if isinstance(optimizer, getattr(keras.optimizers, "MultiOptimizer", ())):
        return [inner for one in cast(Any, optimizer).optimizers for inner in innermost_optimizers(one)]
    return [optimizer]


def step_counter(optimizer: keras.Optimizer) -> keras.Variable:
    """Returns the variable that counts the calls of an optimizer, also those that only accumulate gradients."""
    return optimizer._iterations


def variable_key(optimizer: keras.Optimizer, variable: keras.Variable | tf.Variable) -> object:
    """Returns what identifies a variable in an optimizer."""
    return optimizer._var_key(variable)


def factored_slots(optimizer: keras.Optimizer, variable: keras.Variable) -> list[keras.Variable]:
    """Returns the slots of a variable that do not have its shape: Adafactor's row and column statistics."""
    if not isinstance(optimizer, keras.optimizers.Adafactor) or variable.ndim < 2:
        return []
    return [slots[optimizer._get_variable_index(variable)] for slots in (optimizer._r, optimizer._c)]


def accumulated_gradient(optimizer: keras.Optimizer, variable: keras.Variable) -> keras.Variable:
    """Returns the slot in which an optimizer with `gradient_accumulation_steps` adds up a variable's gradients."""
    return optimizer._accumulated_gradients[optimizer._get_variable_index(variable)]


def overrides_update_loop(optimizer: keras.Optimizer) -> bool:
    """Returns whether a subclass replaces a private method that sees the gradients of all variables."""
    kind = type(optimizer)
    methods = kind._backend_apply_gradients, kind._backend_update_step, kind._clip_gradients
    return any(method.__module__.split(".")[0] not in ("keras", "tfdist_ext") for method in methods)


def has_stock_attention(layer: keras.layers.MultiHeadAttention) -> bool:
    """Returns whether a layer computes attention with Keras' methods, which treat all heads alike."""
    names = "_compute_attention", "_masked_softmax", "_compute_attention_mask"
    return all(getattr(type(layer), name) is getattr(keras.layers.MultiHeadAttention, name) for name in names)


def wrapping_attention_dropout(
    layer: keras.layers.MultiHeadAttention, wrap: Callable[..., tf.Tensor]
) -> _Context:
    """Returns a context in which `wrap(dropout layer, scores, training)` applies dropout to attention scores."""
    return replaced(layer, _dropout_layer=functools.partial(wrap, layer._dropout_layer))


def move_attention_mask(inputs: Sequence[tf.Tensor], outputs: tf.Tensor) -> None:
    """Moves the first input's mask to the output and clears those of the inputs, as Keras' attention does."""
    masking.set_keras_mask(outputs, masking.get_keras_mask(inputs[0]))
    for tensor in inputs:
        masking.set_keras_mask(tensor, None)
