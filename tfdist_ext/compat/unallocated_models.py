"""Private names of TensorFlow and Keras for building a model that is only inspected."""

from __future__ import annotations

import contextlib
import copy
import random
import threading
from collections.abc import Iterator
from typing import Any

import numpy as np
import tensorflow as tf
from keras.src.backend.common import global_state
from tensorflow.python.eager import context as eager_context
from tensorflow.python.ops import resource_variable_ops

# Layers such as `Normalization` read their non-trainable weights while they are built.
MAX_READABLE_ELEMENTS = 2**16


class UnallocatedVariable(resource_variable_ops.UninitializedVariable):
    """A variable that can be traced but not read. It takes the arguments of a variable creator."""

    def _read_variable_op(self, *args: Any, **kwargs: Any) -> tf.Tensor:
        if tf.executing_eagerly():  # TensorFlow would return an empty tensor.
            raise tf.errors.FailedPreconditionError(None, None, f"`{self.name}` has no value.")
        return super()._read_variable_op(*args, **kwargs)


@contextlib.contextmanager
def isolated_keras_state() -> Iterator[None]:
    """Discards this thread's changes to Keras' names, dtype policy and deferred variables, and to random generators."""
    tracker: threading.local = global_state.GLOBAL_STATE_TRACKER
    state = vars(tracker)
    saved = dict(state)
    state.update({name: copy.copy(value) for name, value in saved.items() if isinstance(value, (dict, list))})
    state.update(global_seed_generator=None, uninitialized_variables=[])
    context = eager_context.context()
    of_python, of_numpy = random.getstate(), np.random.get_state()
    seed, of_tensorflow = context._seed, copy.copy(getattr(context, "_rng", None))
    try:
        yield
    finally:
        random.setstate(of_python)
        np.random.set_state(of_numpy)
        if of_tensorflow and of_tensorflow.getstate() != context._rng.getstate():
            context._set_global_seed(seed)  # Also resets the kernels that have used the operation seeds.
            context._rng = of_tensorflow
        global_state.GLOBAL_STATE_TRACKER = tracker  # `clear_session` replaces it.
        state.clear()
        state.update(saved)
