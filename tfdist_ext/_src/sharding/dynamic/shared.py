"""Shares the graph of a function among all tables, shards and steps that call it."""

from __future__ import annotations

import concurrent.futures
import functools
from collections.abc import Callable, Hashable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat


def shared(function: Callable[..., Any]) -> Callable[..., Any]:
    """Traces a function once for each value of its first argument, and keeps it out of its callers' graphs.

    The other arguments are structures of tensors, whose first dimensions may vary. Inlined, these hundreds of
    operations would be traced and optimized again for each stack, shard and replica.
    """
    traces: dict[Hashable, Any] = {}

    def trace(static: Hashable, specs: Any) -> Any:
        def bound(*arguments: Any) -> Any:
            return function(static, *arguments)

        bound.__name__ = f"dynamic_table_{function.__name__.lstrip('_')}"
        traced = tf.function(bound, autograph=False, experimental_attributes={"_noinline": True})
        return traced.get_concrete_function(*specs)

    def spec_of(tensor: tf.Tensor) -> tf.TensorSpec:
        shape = () if tensor.dtype == tf.resource else tensor.shape
        return tf.TensorSpec([None, *shape[1:]] if len(shape) else [], tensor.dtype)

    @functools.wraps(function)
    def call(static: Hashable, *arguments: Any) -> Any:
        specs = tf.nest.map_structure(spec_of, arguments)
        key = static, repr(specs)
        if key not in traces:
            # In another thread, no graph, device, strategy or tape of the caller applies.
            with concurrent.futures.ThreadPoolExecutor(1) as executor:
                traces[key] = executor.submit(trace, static, specs).result()
        results = traces[key](*tf.nest.map_structure(_opaque, arguments))
        if tf.is_symbolic_tensor(first := tf.nest.flatten(results)[0]):
            compat.optimize_briefly(first.op)
        return results

    return call


def _opaque(tensor: Any) -> Any:
    """Hides a constant, for which Grappler would make a copy of the function."""
    is_constant = tf.is_symbolic_tensor(tensor) and tensor.op.type == "Const"
    return tf.compat.v1.placeholder_with_default(tensor, tensor.shape) if is_constant else tensor
