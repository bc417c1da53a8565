"""Draws with XLA in a step that is compiled only in parts.

XLA and TensorFlow's kernels give different numbers for one seed, and a cluster runs with either of them.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat

_WITH_XLA_KERNELS = (
    "stateless_multinomial", "stateless_parameterized_truncated_normal",
    "stateless_random_get_key_counter", "stateless_random_normal_v2", "stateless_random_uniform_full_int_v2",
    "stateless_random_uniform_int_v2", "stateless_random_uniform_v2", "stateless_truncated_normal_v2",
)  # fmt: skip

_is_active = contextvars.ContextVar("draws_with_xla", default=False)


def uses_xla() -> bool:
    """Returns whether XLA will compute a draw that is made now."""
    return not tf.executing_eagerly() and (_is_active.get() or compat.is_compiling())


@contextlib.contextmanager
def with_xla() -> Iterator[None]:
    """Makes each stateless draw of this thread a compiled function. Draws of the same types share one."""
    compiled = functools.cache(lambda operation: tf.function(operation, jit_compile=True, autograph=False))

    def draw(name: str, operation: Callable[..., Any], arguments: dict[str, Any]) -> Any:
        if tf.executing_eagerly() or compat.is_compiling():
            return operation(**arguments)
        unnamed = arguments | {"name": None}
        result = compiled(operation).get_concrete_function(**unnamed)(**unnamed)
        # The call loses static shapes. The operation that provides them is pruned.
        tf.nest.map_structure(lambda new, like: new.set_shape(like.shape), result, operation(**arguments))
        return result

    token = _is_active.set(True)
    try:
        with compat.intercepting_operations(_WITH_XLA_KERNELS, draw, is_last=True):
            yield
    finally:
        _is_active.reset(token)
