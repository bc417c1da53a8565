"""A variable that allocates its value when it is first used."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Self

import keras
import tensorflow as tf
from keras.src.backend.common import stateless_scope
from tensorflow.python.eager import record
from tensorflow.python.ops import resource_variable_ops

from tfdist_ext._src.base.compat.variable_initialization import initialization


class DeferredVariable(resource_variable_ops.ResourceVariable):
    """Loads its value when its handle is first requested, which every operation on a variable does.

    Attributes:
        is_loaded: Whether the value is in memory. From then on, this is an ordinary variable.
    """

    is_loaded = False
    _loading = threading.RLock()

    @classmethod
    def unallocated(cls, **arguments: Any) -> Self:
        """Creates a variable from the arguments of a variable creator, which must include `shape` and `dtype`."""
        variable = resource_variable_ops.UninitializedVariable(**arguments)
        variable.__class__ = cls  # The constructor of `ResourceVariable` requires a value.
        return variable

    def load_value(self) -> tf.Tensor:
        """Returns the whole value. It is called once, eagerly."""
        raise NotImplementedError

    @property
    def handle(self) -> tf.Tensor:
        """The handle of the loaded variable."""
        with self._loading:
            if not self.is_loaded:
                with tf.init_scope(), tf.device(self.device):
                    tf.raw_ops.AssignVariableOp(resource=self._handle, value=self.load_value())
                self.is_loaded = True
        return self._handle

    @property
    def device(self) -> str:
        """The device of the variable."""
        return self._handle.device

    def _distributed_container(self) -> Self:
        return self  # Otherwise Keras' optimizers look for this method on the handle.


def initialize_variables_within(context_of: Callable[..., AbstractContextManager[None]]) -> None:
    """Has Keras create each `tf.Variable` within `context_of(initializer, shape, dtype, path)`."""
    initialization().context_of = context_of


def can_read_in_python(variable: keras.Variable) -> bool:
    """Returns whether a Python function can replace a read here: it is not differentiated, compiled or exported."""
    scope = stateless_scope.get_stateless_scope()
    if record.could_possibly_record() or (
        scope is not None and scope.get_current_value(variable) is not None
    ):
        return False
    if tf.executing_eagerly():
        return True
    # The graphs of Keras' `evaluate` and `predict`, and of its shape inference. Any other might be exported.
    name = getattr(tf.compat.v1.get_default_graph(), "name", "")
    is_compiled = tf.__internal__.get_enclosing_xla_context() is not None
    return name.startswith(("one_step_on_data", "scratch_graph")) and not is_compiled
