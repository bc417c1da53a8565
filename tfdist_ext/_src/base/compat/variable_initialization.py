"""Lets strategies and evaluators decide how a Keras variable creates its `tf.Variable` from an initializer."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import weakref
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf
from keras.src.backend.common import global_state

from tfdist_ext._src.base.compat import patches

_Initialize = Callable[[keras.Variable, keras.Initializer], None]


@dataclasses.dataclass
class Initialization:
    """Functions of a variable's `(initializer, shape, dtype, path)`.

    Attributes:
        describe: Returns the `initial_value` that a strategy's variable creator receives.
        context_of: Returns a context in which the `tf.Variable` is created.
    """

    describe: Callable[..., Callable[[], tf.Tensor]] | None = None
    context_of: Callable[..., contextlib.AbstractContextManager[None]] | None = None


def _gather(reference: Callable[[], Any], indices: Any, name: str | None = None) -> tf.Tensor:
    """Is what `tf.gather` calls, which would otherwise convert all of a Keras variable to a tensor."""
    return tf.gather(reference().value, indices, name=name)


@functools.cache
def initialization() -> Initialization:
    """Returns the settings of this process. The first call makes Keras follow them."""
    settings = Initialization()

    def wrap(original: _Initialize) -> _Initialize:
        def initialize(self: keras.Variable, initializer: keras.Initializer) -> None:
            vars(self)["_constant_initializer"] = None if constant_of(initializer) is None else initializer
            arguments = initializer, self._shape, self._dtype, self.path
            with settings.context_of(*arguments) if settings.context_of else contextlib.nullcontext():
                if settings.describe and tf.distribute.has_strategy():
                    self._initialize(settings.describe(*arguments))
                    if hasattr(type(self._value), "gather_rows"):  # A table of this package.
                        self.sparse_read = functools.partial(_gather, weakref.ref(self))
                else:
                    original(self, initializer)

        return initialize

    patches.replace(keras.Variable, "_initialize_with_initializer", wrap)
    return settings


def uninitialized_variables() -> list[keras.Variable]:
    """Returns the variables of a stateless scope that have no value yet, in the order in which they get one."""
    deferred = global_state.get_global_attribute("uninitialized_variables") or ()
    return [variable for variable in deferred if variable._value is None]


def initial_constant(variable: keras.Variable) -> float | None:
    """Returns the scalar that a variable was filled with when it was created after `initialization`, or None."""
    initializer = vars(variable).get("_constant_initializer")
    with tf.init_scope():  # Keras rounds the value to float32 on the way.
        return None if initializer is None else float(initializer((), variable.dtype))


def constant_of(initializer: object) -> float | None:
    """Returns the value of a scalar constant initializer, or None for any other."""
    kinds = keras.initializers
    if type(initializer) is kinds.Constant and isinstance(value := vars(initializer)["value"], (int, float)):
        return value
    return {kinds.Zeros: 0.0, kinds.Ones: 1.0}.get(type(initializer))
