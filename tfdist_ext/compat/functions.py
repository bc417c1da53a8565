"""Runs the body of a `tf.function` in the caller's graph."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tensorflow.python.autograph.core import ag_ctx
from tensorflow.python.autograph.impl import api as autograph


def inlined(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns the body of a `tf.function`, with AutoGraph if it is enabled; other callables are returned unchanged."""
    body = getattr(function, "python_function", function)
    if not getattr(function, "_autograph", False):
        return body
    # The caller's graph may be traced with AutoGraph disabled.
    return autograph.convert(recursive=True, conversion_ctx=ag_ctx.ControlStatusCtx(ag_ctx.Status.ENABLED))(
        body
    )
