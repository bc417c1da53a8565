"""Reads the private state that is needed to recreate Keras' settings and a `tf.function` in another process."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf
from keras.src.backend.common import global_state
from keras.src.utils import rng_utils


def random_seed() -> int | None:
    """Returns the seed of `keras.utils.set_random_seed`, if it was called."""
    return rng_utils.get_random_seed()


def thread_settings() -> Iterator[Callable[[], object]]:
    """Yields functions that set the options which Keras stores per thread. Not all have a public getter."""
    for name in (
        "dtype_policy",
        "flash_attention",
        "interactive_logging",
        "safe_mode_saving",
        "traceback_filtering",
    ):
        value = global_state.get_global_attribute(name)
        # A policy that equals `floatx` becomes unset, so that a later change of `floatx` takes effect.
        if name == "dtype_policy" and value is not None and value.name == keras.config.floatx():
            value = None
        yield functools.partial(global_state.set_global_attribute, name, value)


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
