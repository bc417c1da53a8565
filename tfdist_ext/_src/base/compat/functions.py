"""Calls a `tf.function` without its dispatch: in the caller's graph, or through one of its traces."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf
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


def call_trace(trace: tf.types.experimental.ConcreteFunction, tensors: Sequence[tf.Tensor]) -> Any:
    """Calls a trace on the tensors of its arguments, without checking their types."""
    return trace._call_flat(list(tensors), trace.captured_inputs)


def dispatching_once(function: Any) -> Callable[[Any], Any]:
    """Wraps a `tf.function` of an iterator, so that its trace is looked up once per iterator and not in every call."""
    known: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()

    def call(iterator: Any) -> Any:
        if not tf.executing_eagerly() or tf.config.functions_run_eagerly():
            return function(iterator)
        if (entry := known.get(iterator)) is not None:
            trace, tensors = entry[0], [reference() for reference in entry[1]]
            is_valid = all(tensor is not None for tensor in tensors)
            return call_trace(trace, tensors) if is_valid else function(iterator)
        results = function(iterator)
        trace = function.get_concrete_function(iterator)
        tensors = trace.function_type.unpack_inputs(trace.function_type.bind(iterator))
        # The iterator alone decides when its pipeline ends.
        known[iterator] = trace, list(map(weakref.ref, tensors))
        return results

    return call
