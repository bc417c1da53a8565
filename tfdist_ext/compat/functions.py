"""Runs the body of a `tf.function` in the caller's graph."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tensorflow.python.autograph.impl import api as autograph


def inlined(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns the body of a `tf.function`, with AutoGraph if it is enabled; other callables are returned unchanged."""
    body = getattr(function, "python_function", function)
    return autograph.convert(recursive=True)(body) if getattr(function, "_autograph", False) else body
