"""Rescales batch reductions and gradients, or reduces them across replicas, where the analysis of a step asks for it.

Each replacement annotates its result while a step is analyzed, and applies the verdict while it is traced to run.
"""

from __future__ import annotations

import contextlib
import functools
import types
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.compat.graphs import replace_dispatchable
from tfdist_ext._src.step import replica_state, weighting
from tfdist_ext._src.step.analysis import annotate, call_sites
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.analysis.verdict import Adjustment
from tfdist_ext._src.step.keras import custom_tapes, replica_collectives
from tfdist_ext._src.step.replica_state import ReplicaState

_Function = Callable[..., Any]


def install() -> None:
    """Replaces the functions; outside of a step they behave as before."""
    for name in ("_sum", "mean", "_max", "_min"):
        compat.replace(compat.math_operations, name, functools.partial(_reduction, name.strip("_")))
    compat.replace(tf.GradientTape, "gradient", _gradient)
    compat.replace(compat.ragged_math, "ragged_reduce_aggregate", _ragged_reduction)
    for name in ("embedding_lookup_sparse", "safe_embedding_lookup_sparse"):
        replace_dispatchable(tf.nn, name, _sparse_lookup)


def _planned(site: Hashable) -> tuple[ReplicaState, Adjustment] | None:
    replica, adjustment = replica_state.distributed_replica(), call_sites.verdict().adjustments.get(site)
    return None if replica is None or adjustment is None else (replica, adjustment)


def _times_share(replica: ReplicaState, value: tf.Tensor, power: int) -> tf.Tensor:
    if not power:
        return value
    return weighting.times(value, tf.where(tf.greater(replica.share, 0), tf.pow(replica.share, power), 0))


def adjusted(site: Hashable, results: Sequence[tf.Tensor]) -> list[tf.Tensor]:
    """Returns the results of a call after the adjustment that is planned for it, if any."""
    if (planned := _planned(site)) is None:
        return list(results)
    replica, adjustment = planned
    if not adjustment.is_global:
        return [
            _times_share(replica, result, adjustment.degree - adjustment.source_degree) for result in results
        ]
    totals = replica_collectives.sums(replica, results, power=1 - adjustment.source_degree)
    return [_times_share(replica, total, adjustment.degree) for total in totals]


def global_mean(replica: ReplicaState, tensor: tf.Tensor, axis: object, keepdims: bool) -> tf.Tensor:
    """Returns a mean over all replicas, which may have any number of elements each."""
    wide = tf.cast(tensor, tf.float32) if tensor.dtype.size < 4 else tensor
    total = tf.reduce_sum(wide, axis, keepdims)
    count = tf.size(wide, tf.int64) // tf.maximum(tf.size(total, tf.int64), 1)
    total, count = replica_collectives.sums(replica, [total, tf.cast(count, total.dtype)])
    return tf.cast(total / count, tensor.dtype)


def _global_extreme(
    replica: ReplicaState, reduce: _Function, tensor: tf.Tensor, axis: object, keepdims: bool
) -> tf.Tensor:
    local = reduce(tensor, axis, keepdims)
    if not tensor.dtype.is_floating:
        return reduce(replica_collectives.gathered(replica, local[None], 0), 0)
    # As on one device, the gradient is divided equally among all elements that attain the extreme.
    ties = tf.reduce_sum(tf.cast(tensor == reduce(tensor, axis, True), tensor.dtype), axis, keepdims)
    both = replica_collectives.gathered(replica, tf.stack([local, ties])[None], 0)
    extremes, ties = tf.unstack(both, 2, axis=1)

    @tf.custom_gradient
    def best(candidates: tf.Tensor) -> tuple[tf.Tensor, _Function]:
        result = reduce(candidates, 0)
        weights = tf.where(candidates == result, ties, tf.zeros_like(ties))
        return result, lambda upstream: upstream * tf.math.divide_no_nan(weights, tf.reduce_sum(weights, 0))

    return best(extremes)


def _reduction(kind: str, original: _Function) -> _Function:
    @call_sites.forwards_user_calls
    def reduce(input: tf.Tensor, axis: object, keep_dims: bool = False, name: str | None = None) -> tf.Tensor:
        sites, trace = call_sites.current(), trace_lib.current()
        result = original(input, axis, keep_dims, name)
        if sites is None or (trace is None and not sites.verdict.adjustments):
            return result
        site = sites.next(call_sites.calling_line())
        if trace is not None:
            return result if site is None else annotate.reduction(trace, site, result)
        planned = _planned(site)
        if planned is None or kind == "sum" or not planned[1].is_global:
            return adjusted(site, [result])[0]
        replica, adjustment = planned
        tensor = _times_share(replica, tf.convert_to_tensor(input), -adjustment.source_degree)
        if kind == "mean":
            return _times_share(replica, global_mean(replica, tensor, axis, keep_dims), adjustment.degree)
        return _global_extreme(replica, original, tensor, axis, keep_dims)

    return reduce


def _gradient(original: _Function) -> _Function:
    def gradient(
        self: tf.GradientTape,
        target: Any,
        sources: Any,
        output_gradients: Any = None,
        unconnected_gradients: Any = tf.UnconnectedGradients.NONE,
    ) -> Any:
        sites, trace, replica = call_sites.current(), trace_lib.current(), replica_state.current_replica()
        if replica is not None and replica.pulled is not None and replica.capture is not None:
            sources = tf.nest.map_structure(replica.capture.source_of, sources)
        if sites is None and (replica is None or replica.capture is None):
            compute = functools.partial(
                original, self, target, sources, output_gradients, unconnected_gradients
            )
            return custom_tapes.gradient(replica, compute, target, sources, output_gradients)
        if sites is None or (trace is None and not sites.verdict.adjustments):
            return original(self, target, sources, output_gradients, unconnected_gradients)
        target_site, site = sites.next("gradient target"), sites.next("gradient")
        targets = tf.nest.flatten(target)
        seeds = [None] * len(targets) if output_gradients is None else tf.nest.flatten(output_gradients)
        if trace is not None:
            targets = [t if seed is None else t * seed for t, seed in zip(targets, seeds, strict=True)]
            results = annotate.gradients(trace, target_site, site, targets, tf.nest.flatten(sources))
            return tf.nest.pack_sequence_as(sources, results)
        # The backward pass of a collective expects the gradient of a mean.
        if planned := _planned(target_site):
            seeds = [
                tf.ones_like(t) if seed is None else seed for t, seed in zip(targets, seeds, strict=True)
            ]
            output_gradients = adjusted(target_site, list(map(tf.convert_to_tensor, seeds)))
        with sites.inside("backward pass"):
            found = original(self, target, sources, output_gradients, unconnected_gradients)
        if planned:
            found = tf.nest.map_structure(
                lambda g: None if g is None else _times_share(planned[0], g, planned[1].source_degree), found
            )
        return adjusted_gradients(site, found, sources)

    return gradient


def adjusted_gradients(site: Hashable, gradients: Any, sources: Any) -> Any:
    """Like `adjusted`, for the structure of derivatives that one call of a tape returns."""
    leaves = tf.nest.flatten(gradients)
    by_site: dict[Hashable, list[int]] = {}
    for index, (leaf, source) in enumerate(zip(leaves, tf.nest.flatten(sources), strict=True)):
        if leaf is not None:
            by_site.setdefault(annotate.gradient_site(site, index, source), []).append(index)
    for own_site, indices in by_site.items():
        for index, leaf in zip(indices, adjusted(own_site, [leaves[i] for i in indices]), strict=True):
            leaves[index] = leaf
    return tf.nest.pack_sequence_as(gradients, leaves)


def _ragged_reduction(original: _Function) -> _Function:
    def reduce(
        reduce_op: object, unsorted_segment_op: object, rt_input: Any, axis: Any, *args: Any, **kwargs: Any
    ) -> Any:
        result = original(reduce_op, unsorted_segment_op, rt_input, axis, *args, **kwargs)
        trace = trace_lib.current()
        if (
            trace
            and isinstance(rt_input, tf.RaggedTensor)
            and isinstance(axis, int)
            and axis % rt_input.shape.rank
        ):
            trace.trust(rt_input, result)
        return result

    return reduce


def _sparse_lookup(original: _Function) -> _Function:
    def look_up(*args: Any, **kwargs: Any) -> tf.Tensor:
        result = original(*args, **kwargs)
        if trace := trace_lib.current():
            trace.trust([leaf for leaf in trace_lib.tensors_in((args, kwargs)) if _is_ids(leaf)], result)
        return result

    return look_up


def _is_ids(tensor: object) -> bool:
    return isinstance(tensor, (tf.SparseTensor, tf.RaggedTensor))


@contextlib.contextmanager
def watching_results(metrics: Iterable[keras.Metric]) -> Iterator[None]:
    """Notes each result of some metrics in the capture of the replica that asks for it."""

    def result(metric: keras.Metric) -> Any:
        value, replica = (
            _metric_result(metric, lambda: type(metric).result(metric)),
            replica_state.current_replica(),
        )
        if replica is not None and replica.capture is not None:
            replica.capture.note_result(metric, value)
        return value

    with contextlib.ExitStack() as stack:
        for metric in metrics:
            stack.enter_context(compat.replaced(metric, result=types.MethodType(result, metric)))
        yield


def _metric_result(metric: keras.Metric, compute: Callable[[], Any]) -> Any:
    """Returns a metric's result, from the state of all replicas if the step goes on to compute with it."""
    trace, scope = trace_lib.current(), compat.current_stateless_scope()
    with call_sites.inside("metric result") as site:
        planned = _planned(site)
        if site is None or (trace is None and planned is None):
            return compute()
        variables = [variable for variable in metric.variables if id(variable) in scope.state_mapping]
        new = [scope.get_current_value(variable) for variable in variables]
        old = [scope.initial_value(variable) for variable in variables]
        if trace is not None:
            return annotate.metric_result(trace, site, compute(), list(zip(old, new, strict=True)))
        assert planned is not None
        changes = replica_collectives.sums(planned[0], [b - a for a, b in zip(old, new, strict=True)])
        for variable, start, change in zip(variables, old, changes, strict=True):
            scope.add_update((variable, start + change))
        result = compute()
        for update in zip(variables, new, strict=True):
            scope.add_update(update)
        return result
