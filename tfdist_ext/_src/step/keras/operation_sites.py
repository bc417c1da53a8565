"""Adjusts contractions, batch sizes and random draws where the analysis of a step asks for it.

These operations are intercepted only while a step is analyzed, or traced under a verdict that needs them.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import annotate, call_sites, draw_layouts
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.keras import adjustments, replica_collectives

_Operation = Callable[..., Any]
_CONTRACTIONS = (
    "batch_mat_mul_v2", "batch_mat_mul_v3", "bincount", "dense_bincount", "einsum", "l2_loss", "mat_mul",
    "scatter_nd", "unsorted_segment_sum",
)  # fmt: skip
_ON_SIZES = ("add_v2", "cast", "sub")


def install() -> None:
    """Registers the interceptors."""
    call_sites.intercept(_CONTRACTIONS, _contraction)
    call_sites.intercept(_ON_SIZES, _on_size)
    call_sites.intercept(compat.RANDOM_FUNCTIONS, _draw)


@call_sites.forwards_user_calls
def _site(name: Hashable) -> call_sites.Site | None:
    sites, line = call_sites.current(), call_sites.calling_line()
    return None if sites is None or line is None else sites.next((line, name))


@call_sites.forwards_user_calls
def _contraction(name: str, operation: _Operation, arguments: dict[str, Any]) -> tf.Tensor:
    result, site = operation(**arguments), _site("contraction")
    if (trace := trace_lib.current()) and site is not None:
        return annotate.reduction(trace, site, result)
    return adjustments.adjusted(site, [result])[0]


@call_sites.forwards_user_calls
def _on_size(name: str, operation: _Operation, arguments: dict[str, Any]) -> tf.Tensor:
    """Replaces a multiple of the local batch size by that of the global one."""
    for key in ("x", "y"):
        value = arguments.get(key)
        if not (isinstance(value, tf.Tensor) and value.dtype.is_integer and value.shape.rank == 0):
            continue
        site, replica = _site((name, key)), replica_state.distributed_replica()
        if (trace := trace_lib.current()) and site is not None:
            arguments[key] = annotate.size(trace, site, value)
        elif replica is not None and site in call_sites.verdict().adjustments:
            arguments[key] = _global_size(value, replica)
    return operation(**arguments)


def _global_size(size: tf.Tensor, replica: replica_state.ReplicaState) -> tf.Tensor:
    if replica.cores is not None:
        return size * replica.num_replicas
    share = replica.share
    return tf.cast(tf.round(tf.cast(size, tf.float64) / tf.where(tf.greater(share, 0), share, 1)), size.dtype)


@call_sites.forwards_user_calls
def _draw(name: str, operation: _Operation, arguments: dict[str, Any]) -> tf.Tensor:
    """Gives all replicas the draw of the first one that has examples."""
    result, site, replica = operation(**arguments), _site(name), replica_state.distributed_replica()
    if trace := trace_lib.current():
        is_summable = result.dtype.is_floating or result.dtype in (tf.int32, tf.int64)
        if tf.is_symbolic_tensor(result):
            trace.draws[result.op] = site if is_summable else None
            draw_layouts.Noise(trace, name, result)
    elif replica is not None and site in call_sites.verdict().broadcasts:
        is_first = tf.argmax(tf.sign(replica.rows)) == replica.index
        (shared,) = replica_collectives.sums(replica, [tf.where(is_first, result, tf.zeros_like(result))])
        return tf.ensure_shape(shared, result.shape)
    return result
