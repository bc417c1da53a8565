"""Updates large variables in one pass over memory, instead of one pass per operation of a Keras optimizer."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import weakref
from collections.abc import Callable, Iterator

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import sparse_gradients, squared_rows

_Update = Callable[[tf.Tensor, tf.Variable, tf.Tensor], None]
# Smaller variables stay in the cache between operations.
_MIN_KERNEL_ELEMENTS = 2**12
# Compiling costs tens of milliseconds per variable.
_MIN_XLA_ELEMENTS = 2**18
# TensorFlow's GPU kernel of Adam indexes with an int32, which passes the size by up to one grid of threads.
_MAX_ADAM_ELEMENTS = 2**31 - 2**24
# `_adam_of_occurrences` divides by it.
_MIN_BETA_1 = 0.1
_ELEMENTWISE = ("Adadelta", "Adagrad", "Adam", "Adamax", "Ftrl", "Lion", "Nadam", "RMSprop")
_allows_xla = contextvars.ContextVar("allows_xla", default=True)
_models_without_xla: weakref.WeakSet[keras.Model] = weakref.WeakSet()
_models_with_auto: weakref.WeakSet[keras.Model] = weakref.WeakSet()


def note_jit_compile(model: keras.Model, jit_compile: bool | str) -> None:
    """Records the argument of `compile`. `model.jit_compile` does not tell False from `"auto"` on CPUs."""
    if jit_compile:
        _models_without_xla.discard(model)
    else:
        _models_without_xla.add(model)
    (_models_with_auto.add if jit_compile == "auto" else _models_with_auto.discard)(model)


def leaves_xla_open(model: keras.Model) -> bool:
    """Returns whether a model was compiled with `jit_compile="auto"`, and does not run eagerly."""
    return model in _models_with_auto and not model.run_eagerly


def resolve_auto(model: keras.Model, use_xla: bool | None) -> None:
    """Replaces Keras' choice for `jit_compile="auto"`, unless `use_xla` is None."""
    if use_xla is None or not leaves_xla_open(model):
        return
    model.jit_compile = use_xla
    # On CPUs, "auto" means False already, and still allows fused updates.
    if not use_xla and tf.config.get_visible_devices("GPU"):
        _models_without_xla.add(model)


def allows_xla(model: keras.Model) -> bool:
    """Returns False for a model that was compiled with `jit_compile=False`."""
    return model not in _models_without_xla


@contextlib.contextmanager
def in_step_of(model: keras.Model) -> Iterator[None]:
    """Keeps XLA out of the updates in the block if the model was compiled with `jit_compile=False`."""
    token = _allows_xla.set(allows_xla(model))
    try:
        yield
    finally:
        _allows_xla.reset(token)


@contextlib.contextmanager
def fusing(optimizer: keras.Optimizer, use_xla: bool = True) -> Iterator[None]:
    """Fuses the update rule of a stock optimizer. Clipping, weight decay and averaging remain Keras' own."""
    if isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
        optimizer = optimizer.inner_optimizer
    is_stock = "update_step" not in vars(optimizer) and type(optimizer).__module__.startswith("keras.")
    use_xla = use_xla and _allows_xla.get() and compat.has_xla_for_cpus()
    update = functools.partial(_update, optimizer, optimizer.update_step, use_xla)
    with compat.replaced(optimizer, update_step=update) if is_stock else contextlib.nullcontext():
        yield


def _update(
    optimizer: keras.Optimizer,
    original: _Update,
    use_xla: bool,
    gradient: tf.Tensor,
    variable: tf.Variable,
    learning_rate: tf.Tensor,
) -> None:
    rule, size = type(optimizer).update_step, variable.shape.num_elements()
    is_large = size >= _MIN_KERNEL_ELEMENTS and variable.dtype in (tf.float32, tf.float64)
    is_adam = is_large and rule is keras.optimizers.Adam.update_step and size <= _MAX_ADAM_ELEMENTS
    if is_adam and _fits_adam_kernel(optimizer, variable.dtype):
        # Keras squares each occurrence of a repeated row, whereas the kernel would square their sum.
        may_repeat = isinstance(gradient, tf.IndexedSlices) and not sparse_gradients.is_distinct(
            gradient.indices
        )
        if not (may_repeat or squared_rows.has_squares(gradient)):
            return _adam(optimizer, gradient, variable, learning_rate)
        if optimizer.beta_1 >= _MIN_BETA_1:
            return _adam_of_occurrences(optimizer, gradient, variable, learning_rate)
    if squared_rows.has_squares(gradient):
        return squared_rows.run_rule(
            lambda sums: original(sparse_gradients.with_values(gradient, sums), variable, learning_rate),
            gradient.values,
        )
    if not is_large or isinstance(gradient, tf.IndexedSlices):
        return original(gradient, variable, learning_rate)
    if rule is keras.optimizers.SGD.update_step:
        return _sgd(optimizer, gradient, variable, learning_rate)
    is_elementwise = any(rule is getattr(keras.optimizers, name).update_step for name in _ELEMENTWISE)
    if use_xla and is_elementwise and size >= _MIN_XLA_ELEMENTS and not tf.executing_eagerly():
        compiled = tf.function(lambda g, rate: original(g, variable, rate), jit_compile=True, autograph=False)
        return compiled(gradient, keras.ops.cast(learning_rate, variable.dtype))
    return original(gradient, variable, learning_rate)


def _fits_adam_kernel(optimizer: keras.Optimizer, dtype: tf.DType) -> bool:
    # The kernel computes `1 - beta` in the variable's dtype, whereas Keras does so in Python.
    return not optimizer.amsgrad and all(
        isinstance(beta, float) and np.isclose(1 - float(dtype.as_numpy_dtype(beta)), 1 - beta, 1e-4, 0)
        for beta in (optimizer.beta_1, optimizer.beta_2)
    )


def _adam(
    optimizer: keras.Optimizer, gradient: tf.Tensor, variable: tf.Variable, learning_rate: tf.Tensor
) -> None:
    cast = functools.partial(keras.ops.cast, dtype=variable.dtype)
    step = cast(optimizer.iterations + 1)
    momentum, velocity = compat.slots_of(optimizer, variable)
    tf.raw_ops.ResourceApplyAdam(
        var=variable.handle,
        m=momentum.handle,
        v=velocity.handle,
        beta1_power=cast(optimizer.beta_1) ** step,
        beta2_power=cast(optimizer.beta_2) ** step,
        lr=cast(learning_rate),
        beta1=tf.constant(optimizer.beta_1, variable.dtype),
        beta2=tf.constant(optimizer.beta_2, variable.dtype),
        epsilon=tf.convert_to_tensor(optimizer.epsilon, variable.dtype),
        grad=cast(tf.convert_to_tensor(gradient)),  # Adam moves all rows of a table.
        use_locking=True,
    )


def _adam_of_occurrences(
    optimizer: keras.Optimizer, gradient: tf.IndexedSlices, variable: tf.Variable, learning_rate: tf.Tensor
) -> None:
    """Gives the kernel the root of each sum of squares, after adding to the momentum what that lacks of the sum."""
    if not squared_rows.has_squares(gradient):
        gradient = squared_rows.of(tf.cast(gradient, variable.dtype))
    sums, squares = tf.unstack(gradient.values, 2, axis=1)
    roots, momentum = tf.sqrt(squares), compat.slots_of(optimizer, variable)[0].handle
    missing = (sums - roots) * ((1 - optimizer.beta_1) / optimizer.beta_1)
    tf.raw_ops.ResourceScatterAdd(resource=momentum, indices=gradient.indices, updates=missing)
    tf.raw_ops.DisableCopyOnRead(resource=momentum)  # After a scatter, the kernel would copy the variable.
    _adam(optimizer, sparse_gradients.with_values(gradient, roots), variable, learning_rate)


def _sgd(
    optimizer: keras.Optimizer, gradient: tf.Tensor, variable: tf.Variable, learning_rate: tf.Tensor
) -> None:
    cast = functools.partial(keras.ops.cast, dtype=variable.dtype)
    if optimizer.momentum == 0:
        tf.raw_ops.ResourceApplyGradientDescent(
            var=variable.handle, alpha=cast(learning_rate), delta=cast(gradient), use_locking=True
        )
        return
    (momentum,) = compat.slots_of(optimizer, variable)
    tf.raw_ops.ResourceApplyKerasMomentum(
        var=variable.handle,
        accum=momentum.handle,
        lr=cast(learning_rate),
        grad=cast(gradient),
        momentum=cast(optimizer.momentum),
        use_nesterov=optimizer.nesterov,
        use_locking=True,
    )
