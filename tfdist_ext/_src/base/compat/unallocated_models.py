"""Private names of TensorFlow and Keras for building a model that is only inspected."""

from __future__ import annotations

import contextlib
import copy
import functools
import gc
import random
import threading
from collections.abc import Callable, Iterator
from typing import Any

import keras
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
    rewinds = list(_generator_rewinds())
    try:
        yield
    finally:
        random.setstate(of_python)
        np.random.set_state(of_numpy)
        if of_tensorflow and of_tensorflow.getstate() != context._rng.getstate():
            context._set_global_seed(seed)  # Also resets the kernels that have used the operation seeds.
            context._rng = of_tensorflow
        for rewind in rewinds:
            rewind()
        global_state.GLOBAL_STATE_TRACKER = tracker  # `clear_session` replaces it.
        state.clear()
        state.update(saved)


def _generator_rewinds() -> Iterator[Callable[[], object]]:
    """Yields a function for each random generator of the process that restores its current state."""
    of_tensors = (tf.random.Generator, keras.random.SeedGenerator)
    kinds = (
        np.random.BitGenerator,
        np.random.SeedSequence,
        np.random.RandomState,
        random.Random,
        *of_tensors,
    )
    # An initializer or a layer can reach a generator through any module. `isinstance` would load lazy ones.
    for one in [one for one in gc.get_objects() if issubclass(type(one), kinds)]:
        if isinstance(one, np.random.BitGenerator):
            yield functools.partial(setattr, one, "state", one.state)
        elif type(one) is np.random.SeedSequence:  # Only the constructor sets the count of `spawn`.
            yield functools.partial(np.random.SeedSequence.__init__, one, **one.state)
        elif isinstance(one, np.random.RandomState):
            yield functools.partial(one.set_state, one.get_state(legacy=False))
        elif type(one) is random.Random:
            yield functools.partial(one.setstate, one.getstate())
        elif isinstance(one, of_tensors):
            state = getattr(one, "state", None)
            variable: Any = getattr(state, "_value", state)
            # Reading another task's variable could block, and connecting to a cluster invalidates local ones.
            if (
                type(variable) is resource_variable_ops.ResourceVariable
                and "/job:localhost/" in variable.device
            ):
                with contextlib.suppress(tf.errors.OpError):
                    yield functools.partial(variable.assign, variable.numpy())
