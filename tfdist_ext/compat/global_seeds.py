"""Undoes what `keras.utils.set_random_seed` changes in TensorFlow and Keras."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from keras.src.backend.common import global_state
from tensorflow.python.eager import context as eager_context


@contextlib.contextmanager
def keeping_global_seeds() -> Iterator[None]:
    """Restores the global seeds and their generators at the end of a block that replaces them."""
    context = eager_context.context()
    seed, generator = context._seed, getattr(context, "_rng", None)
    of_keras = {
        name: global_state.get_global_attribute(name)
        for name in ("global_random_seed", "global_seed_generator")
    }
    try:
        yield
    finally:
        context._set_global_seed(seed)
        context._rng = generator or context._rng
        for name, value in of_keras.items():
            global_state.set_global_attribute(name, value)
