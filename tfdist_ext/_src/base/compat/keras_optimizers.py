"""What must be known of Keras' optimizers that they do not tell, and where do others take part in an update?"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf
from keras.src import backend
from keras.src.backend.common import global_state

from tfdist_ext._src.base.compat.keras_models import KerasBaseOptimizer
from tfdist_ext._src.base.compat.strategies import ShardedVariable


class ExtensibleAdagrad(keras.optimizers.Adagrad):
    """Gives subclasses the accumulators, and the gradients before they are clipped."""

    def accumulator_of(self, variable: keras.Variable | tf.Variable) -> keras.Variable:
        """Returns the sum of a variable's squared gradients."""
        return self._accumulators[self._get_variable_index(variable)]

    def clip_with(self, clip: Callable[[list[Any]], list[Any]], gradients: list[Any]) -> list[Any]:
        """Returns the gradients for the update, given Keras' clipping."""
        return clip(gradients)

    def _clip_gradients(self, grads: list[Any]) -> list[Any]:
        return self.clip_with(super()._clip_gradients, grads)


@contextlib.contextmanager
def updating_with_static_shapes(optimizer: keras.Optimizer) -> Iterator[None]:
    """Lets Keras' optimizers use `tf.IndexedSlices` on a TPU.

    Keras divides them in a branch that looks for zeros in the divisor, where `epsilon` leaves none. It subtracts them
    with an operation that has no TPU kernel. Other threads keep Keras' division.
    """
    numpy = backend.ops.numpy if hasattr(backend, "ops") else backend.numpy
    inner = getattr(optimizer, "inner_optimizer", optimizer)
    original, assign_sub, thread = numpy.divide, inner.assign_sub, threading.get_ident()

    def divide(x1: Any, x2: Any) -> Any:
        is_sparse = isinstance(x1, tf.IndexedSlices) and isinstance(x2, tf.Tensor) and x2.shape.rank
        if not is_sparse or threading.get_ident() != thread:
            return original(x1, x2)
        return tf.IndexedSlices(original(x1.values, tf.gather(x2, x1.indices)), x1.indices, x1.dense_shape)

    def subtract(variable: Any, value: Any) -> None:
        assign_sub(variable, tf.convert_to_tensor(value) if isinstance(value, tf.IndexedSlices) else value)

    with replaced(numpy, divide=divide), replaced(inner, assign_sub=subtract):
        yield


def having_shape(variable: keras.Variable, shape: tuple[int, ...]) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which a Keras variable reports another shape."""
    return replaced(variable, _shape=shape)


def apply_loss_scaled(optimizer: keras.optimizers.LossScaleOptimizer, apply: Callable[[], None]) -> None:
    """Runs a function that applies gradients with a `LossScaleOptimizer` outside a replica context.

    Its own `apply` insists on `merge_call`, which cannot be traced inside the `tf.cond` on finite gradients;
    the backend-neutral body does the same arithmetic.
    """
    with replaced(optimizer, _tf_apply=optimizer._common_apply):
        apply()


def variables_of(optimizer) -> list:
    """Returns the Keras variables that an optimizer was built for."""
    return optimizer._trainable_variables


def slots_of(optimizer: keras.Optimizer, variable: tf.Variable) -> list[tf.Variable]:
    """Returns a variable's momentum under SGD, or its momentum and velocity under Adam."""
    is_sgd = isinstance(optimizer, keras.optimizers.SGD)
    slots = [optimizer.momentums] if is_sgd else [optimizer._momentums, optimizer._velocities]
    return [slot[optimizer._get_variable_index(variable)].value for slot in slots]


def slot_lists(optimizer: keras.Optimizer) -> list[Sequence[object]]:
    """Returns an optimizer's lists that have one item for each of the variables that it was built for."""
    return [
        value
        for name, value in vars(optimizer).items()
        if isinstance(value, (list, tuple)) and len(value) == len(optimizer._trainable_variables)
        if name not in ("_variables", "_trainable_variables")
    ]


def name_scope_caller() -> object:
    """Returns the layer, optimizer or metric that opened the innermost Keras name scope, if any."""
    scopes = global_state.get_global_attribute("name_scope_stack")
    return scopes[-1].caller if scopes else None


def optimizer_adding_variable() -> keras.Optimizer | None:
    """Returns the optimizer whose `add_variable` is running, if any."""
    caller: Any = name_scope_caller()
    return caller if isinstance(caller, KerasBaseOptimizer) else None


def warn_of_missing_gradients(optimizer, variables) -> None:
    """Says, in Keras' own words, that variables have no gradient."""
    # Something must be left for Keras to go on with.
    optimizer._filter_empty_gradients([*[None] * len(variables), 0.0], [*variables, variables[0]])


def strategies_of_optimizer(optimizer) -> list:
    """Returns the strategies in whose scopes a Keras optimizer, and the one it wraps, were made."""
    parts: list[Any] = [optimizer, getattr(optimizer, "inner_optimizer", None)]
    return [part._distribution_strategy for part in parts if hasattr(part, "_distribution_strategy")]


def optimizer_key(optimizer, variable):
    """Returns the key under which an optimizer keeps the slots of a Keras variable, also inside a stateless scope."""
    value = variable._value
    return value.variables[0]._unique_id if isinstance(value, ShardedVariable) else optimizer._var_key(value)


@contextlib.contextmanager
def replaced(owner, **methods) -> Iterator[None]:
    """Gives one object other methods for a while, and then what it had: perhaps some of its own already."""
    own = {name: vars(owner)[name] for name in methods if name in vars(owner)}
    for name, method in methods.items():
        object.__setattr__(owner, name, method)
    try:
        yield
    finally:
        for name in methods:
            if name in own:
                object.__setattr__(owner, name, own[name])
            else:
                object.__delattr__(owner, name)


@contextlib.contextmanager
def updating_by(optimizer, update: Callable, decay: Callable) -> Iterator[None]:
    """Has others take an optimizer's update steps.

    Args:
        optimizer: Keras optimizer.
        update: Called with `(original, gradients, variables, learning_rate)`.
        decay: Called with `(original, variables)`, before each update.
    """
    original_update, original_decay = optimizer._backend_update_step, optimizer._apply_weight_decay
    with replaced(
        optimizer,
        _backend_update_step=lambda *args: update(original_update, *args),
        _apply_weight_decay=lambda variables: decay(original_decay, variables),
        # That of the TensorFlow backend asks the strategy to update each, which knows of no shards.
        _backend_increment_gradient_accumulators=functools.partial(
            KerasBaseOptimizer._backend_increment_gradient_accumulators, optimizer
        ),
    ):
        yield


def clipping_by(
    optimizer: keras.Optimizer, clip: Callable[..., list[Any]]
) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which `clip(original, gradients)` clips an optimizer's gradients."""
    return replaced(optimizer, _clip_gradients=functools.partial(clip, optimizer._clip_gradients))


def is_updating_by(optimizer: keras.Optimizer) -> bool:
    """Returns whether `updating_by` is active for an optimizer."""
    return "_backend_update_step" in vars(optimizer)


def without_autocast(variable: keras.Variable) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which reading a variable does not cast all of it to the compute dtype."""
    return replaced(variable, _autocast=False)


def decays(optimizer, variable) -> bool:
    """Whether an optimizer decays the weights in a Keras variable."""
    return optimizer.weight_decay is not None and optimizer._use_weight_decay(variable)


@contextlib.contextmanager
def scaled_learning_rate(optimizer, factor) -> Iterator[None]:
    """Has the learning rate of one update read once, not for each variable, and multiplies it by a scalar or None.

    Each reading would travel by itself to a variable on another task.
    """
    original = optimizer._get_current_learning_rate

    def scaled():
        rate = tf.convert_to_tensor(original())
        return rate if factor is None else rate * tf.cast(factor, rate.dtype)

    with replaced(optimizer, _get_current_learning_rate=scaled):
        yield


def slot_index(optimizer: keras.Optimizer, variable: keras.Variable) -> int:
    """Returns the position of a variable among those that an optimizer was built for."""
    return optimizer._get_variable_index(variable)
