"""Reads the private state that is needed to recreate Keras' settings and a `tf.function` in another process."""

from __future__ import annotations

from typing import Any

import keras
import tensorflow as tf
from keras.src.backend.common import global_state
from keras.src.utils import rng_utils


def random_seed() -> int | None:
    """Returns the seed of `keras.utils.set_random_seed`, if it was called."""
    return rng_utils.get_random_seed()


def dtype_policy() -> keras.DTypePolicy | None:
    """Returns the global policy, if there is one. The public getter would create it."""
    return global_state.get_global_attribute("dtype_policy")


def reduce_untraced(function: Any) -> tuple[Any, ...]:
    """Returns a pickle reduction that recreates a `tf.function` with its options and without its graphs."""
    options = {
        "input_signature": function.input_signature,
        "autograph": function._autograph,
        "jit_compile": function._jit_compile,
        "reduce_retracing": function._reduce_retracing,
        "experimental_autograph_options": function._experimental_autograph_options,
    }
    return _decorate, (function.python_function, options)


def _decorate(function: Any, options: dict[str, Any]) -> Any:
    return tf.function(function, **options)
