"""Analyzes the ways to differentiate other than a plain `tape.gradient`: Jacobians, forward mode and `tf.gradients`.

The analysis replaces gradients with stand-ins, and does not see the adjustments that a step runs with. Code that builds
on real gradients would therefore be misread. These functions are intercepted like those of `operation_sites`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import annotate, call_sites
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.keras import adjustments

_Function = Callable[..., Any]


def install() -> None:
    """Registers the interceptors."""
    call_sites.intercept(("jacobian", "batch_jacobian"), _jacobian)
    call_sites.intercept(("pfor",), _vectorized)
    call_sites.intercept(("jvp",), _forward_mode)
    call_sites.intercept((compat.GRAPH_GRADIENTS,), _graph_gradients)


def _jacobian(name: str, function: _Function, arguments: dict[str, Any]) -> Any:
    sources = arguments["sources" if name == "jacobian" else "source"]
    with call_sites.inside(name) as site:
        if trace := trace_lib.current():
            target, is_batched = arguments["target"], name == "batch_jacobian"
            results = annotate.jacobians(trace, site, target, tf.nest.flatten(sources), is_batched)
            return tf.nest.pack_sequence_as(sources, results)
        found = function(**arguments)
    if (replica := replica_state.current_replica()) is not None and replica.capture is not None:
        sources = tf.nest.map_structure(replica.capture.source_of, sources)
    return adjustments.adjusted_gradients(site, found, sources)


def _vectorized(name: str, function: _Function, arguments: dict[str, Any]) -> Any:
    """Rejects gradients in `tf.vectorized_map`, which would take their stand-ins for the same in all iterations."""
    trace = trace_lib.current()
    before = trace and trace.num_gradients
    results = function(**arguments)
    if trace is None or trace.num_gradients == before:
        return results
    return _mapped(lambda x: annotate.opaque(trace, x, "differentiates inside `tf.vectorized_map`"), results)


def _forward_mode(name: str, function: _Function, arguments: dict[str, Any]) -> Any:
    if (trace := trace_lib.current()) is None:
        return function(**arguments)

    def tangent(primal: tf.Tensor) -> tf.Tensor:
        found = function(self=arguments["self"], primals=primal)
        return annotate.derivative(
            trace, tf.zeros_like(primal) if found is None else found, found is not None
        )

    return tf.nest.map_structure(tangent, arguments["primals"])


def _graph_gradients(name: str, function: _Function, arguments: dict[str, Any]) -> Any:
    results, trace = function(**arguments), trace_lib.current()
    # TensorFlow passes a graph when it differentiates a function, a branch or a loop for a tape.
    if trace is None or arguments.get("src_graph") is not None:
        return results
    return _mapped(lambda result: annotate.derivative(trace, result), results)


def _mapped(function: Callable[[tf.Tensor], tf.Tensor], results: Any) -> Any:
    return tf.nest.map_structure(
        lambda x: None if x is None else function(x), results, expand_composites=True
    )
