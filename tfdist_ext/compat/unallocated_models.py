"""Private names of TensorFlow and Keras for building a model that is only inspected."""

from __future__ import annotations

import contextlib
import copy
import threading
from collections.abc import Iterator
from typing import Any

import tensorflow as tf
from keras.src.backend.common import global_state
from tensorflow.python.ops import resource_variable_ops


class UnallocatedVariable(resource_variable_ops.UninitializedVariable):
    """A variable that can be traced but not read. It takes the arguments of a variable creator."""

    def _read_variable_op(self, *args: Any, **kwargs: Any) -> tf.Tensor:
        if tf.executing_eagerly():  # TensorFlow would return an empty tensor.
            raise tf.errors.FailedPreconditionError(None, None, f"`{self.name}` has no value.")
        return super()._read_variable_op(*args, **kwargs)


@contextlib.contextmanager
def isolated_keras_state() -> Iterator[None]:
    """Discards this thread's changes to Keras' name counters, dtype policy, seed generator and deferred variables."""
    tracker: threading.local = global_state.GLOBAL_STATE_TRACKER
    state = vars(tracker)
    saved = dict(state)
    state.update({name: copy.copy(value) for name, value in saved.items() if isinstance(value, (dict, list))})
    state.update(global_seed_generator=None, uninitialized_variables=[])
    try:
        yield
    finally:
        global_state.GLOBAL_STATE_TRACKER = tracker  # `clear_session` replaces it.
        state.clear()
        state.update(saved)
