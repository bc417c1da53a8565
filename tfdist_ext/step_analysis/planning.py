"""Searches for the adjustments under which a traced function equals its single-device result."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable, Hashable, Iterator
from typing import TypeAlias

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.step_analysis import values
from tfdist_ext.step_analysis.call_sites import Site
from tfdist_ext.step_analysis.trace import Region, Trace
from tfdist_ext.step_analysis.values import Layout, Rows, Shared, Sizes, Total, Unknown, Value
from tfdist_ext.step_analysis.verdict import Kind, Verdict

# Classifies the results of a trace into `trace.verdict`, and yields those that it cannot classify.
Judge: TypeAlias = Callable[[], Iterator[Unknown]]

_MAX_PASSES = 64
# Primes, so that no other size is mistaken for a multiple of the batch size.
_STATIC_BATCH_SIZES = (61, 67)
_LIBRARIES = tuple(
    os.path.dirname(path) + os.sep for path in (tf.__file__, keras.__file__, os.path.dirname(__file__))
)


def kind_of(value: Value, tensor: tf.Tensor) -> Kind | Unknown:
    """Returns whether a tensor without a batch axis is a mean or a sum over examples."""
    if isinstance(value, Unknown):
        return value
    if values.is_constant(value):
        return Kind.MEAN
    if not isinstance(value, (Shared, Total)):
        return Unknown(tensor.op)
    degrees = values.degrees_of(value)
    if degrees == {1}:
        return Kind.SUM
    is_divisible = tensor.dtype.is_floating or tensor.dtype.is_complex
    if degrees == {0} and is_divisible:
        return Kind.MEAN
    if (
        is_divisible and max(degrees) > 1
    ):  # A loss weighted by the batch size, as in a metric, should end as a sum.
        value = values.scaled(value, -1)
    return values.unresolved(tensor.op, [value], is_global=not is_divisible)


def is_batch(value: Value) -> bool:
    """Returns whether concatenating the replicas' tensors gives the single-device tensor."""
    return isinstance(value, Rows) and value.axis == value.degree == 0 and len(value.layout.blocks) == 1


def analyze(record: Callable[[Trace], Judge]) -> Verdict:
    """Returns how to run a function on parts of a batch.

    Args:
        record: Runs the function in a trace, and returns the judge of its results.
    """
    try:
        trace = Trace()
        verdict = _search(trace, record(trace))
    except Exception as error:  # User code may raise anything on symbolic inputs; it then runs undivided.
        lines = [line for line in str(error).splitlines() if line.strip()]
        reason = f"it cannot be traced for an unknown batch size ({type(error).__name__}: {' '.join(lines[:2])[:200]})"
        verdict = Verdict(needs_static_shapes=True).on_whole_batch(reason, is_inconclusive=True)
    if not verdict.is_inconclusive:
        return verdict
    # Code that uses `x.shape[0]`, or loses static shapes, is traced with two fixed batch sizes instead.
    try:
        trace, other = map(Trace, _STATIC_BATCH_SIZES)
        judge = record(trace)
        record(other)
        _define_constants(trace, trace.graph, other.graph)
        trace.regions.clear()
        return dataclasses.replace(_search(trace, judge), needs_static_shapes=verdict.needs_static_shapes)
    except Exception:
        return verdict


def _search(trace: Trace, judge: Judge) -> Verdict:
    gathered: list[Region] = []
    first: Unknown | None = None
    while problem := _adjust(trace, judge, gathered):
        first = first or problem
        candidates = [r for r in trace.regions if r not in gathered and _is_inside(problem.cause, r)]
        if not candidates:
            return trace.verdict.on_whole_batch(_describe(first), first.is_opaque)
        gathered.append(candidates[0])
    verdict = trace.verdict
    for site in (*verdict.adjustments, *verdict.unweighted, *verdict.summed_metrics, *verdict.gathered):
        while isinstance(site, Site):
            verdict.counts[site[:2]] = trace.sites.counts[site[:2]]
            site = site.parent
    return verdict


def _adjust(trace: Trace, judge: Judge, gathered: list[Region]) -> Unknown | None:
    """Grants requested adjustments until all results are classified; returns the obstacle if there is one."""
    trace.chosen = {}
    tried: list[dict[Hashable, tuple[int, bool]]] = []
    problem = None
    while trace.chosen not in tried and len(tried) < _MAX_PASSES:
        tried.append(dict(trace.chosen))
        trace.interpret(gathered)
        problem = values.merged_unknown(list(judge()))
        if problem is None:
            break
        # Sorted, so that all workers resolve conflicting requests in the same way.
        for site, shift, is_global in sorted(problem.requests, key=lambda r: (r.is_global, r.shift)):
            trace.chosen[site] = trace.degrees[site] + shift, is_global
    return problem


def _functions_of(op: tf.Operation) -> list[tf.Graph]:
    if not op.type.endswith(("If", "Case", "While", "Call")):
        return []
    attributes = [op.node_def.attr[name] for name in sorted(op.node_def.attr)]
    names = [function.name for a in attributes for function in (a.func, *a.list.func) if function.name]
    return [compat.function_graph(op.graph, name) for name in names]


def _is_inside(cause: object, region: Region) -> bool:
    pending = list(region.operations)
    while pending:
        if (op := pending.pop()) is cause:
            return True
        pending += [inner for graph in _functions_of(op) for inner in graph.get_operations()]
    return False


def _describe(problem: Unknown) -> str:
    op = problem.cause
    if not isinstance(op, tf.Operation):
        return str(op)
    frames = [frame for frame in op.traceback or () if not frame.filename.startswith(_LIBRARIES)]
    frames = [frame for frame in frames if not frame.filename.endswith(("threading.py", "thread.py"))]
    place = f"at {frames[-1].filename}:{frames[-1].lineno}" if frames else f"`{op.name}`"
    effect = "cannot be analyzed" if problem.is_opaque else "depends on other examples or on the batch size"
    return f"the {op.type} operation {place} {effect}"


def _define_constants(trace: Trace, graph: tf.Graph, other: tf.Graph) -> None:
    """Finds the constants that depend on the batch size, by comparing the graphs of two batch sizes."""
    for op, counterpart in zip(graph.get_operations(), other.get_operations(), strict=True):
        if op.type != counterpart.type:
            raise values.Opaque
        for pair in zip(_functions_of(op), _functions_of(counterpart), strict=True):
            _define_constants(trace, *pair)
        if op.type == "Const" and op.get_attr("value") != counterpart.get_attr("value"):
            a, b = (np.asarray(tf.get_static_value(each.outputs[0])) for each in (op, counterpart))
            try:
                trace.define(op.outputs[0], _constant(a, b))
            except values.Coupled:
                trace.define(op.outputs[0], Unknown(op))


def _constant(a: np.ndarray, b: np.ndarray) -> Value:
    small, large = _STATIC_BATCH_SIZES
    if a.shape != b.shape:
        axis, *others = (axis for axis in range(a.ndim) if a.shape[axis] != b.shape[axis])
        is_uniform = len({*np.unique(a), *np.unique(b)}) == 1
        if others or not is_uniform or a.shape[axis] * large != b.shape[axis] * small:
            raise values.Coupled
        return Rows(axis, Layout((a.shape[axis] // small,), is_exchangeable=True))
    if a.dtype.kind == "i" and a.ndim == 1:
        return Sizes(tuple(map(_constant, a, b)))
    if a.dtype.kind == "i" and a.ndim == 0:
        for degree in (0, 1):
            if int(a) * large**degree == int(b) * small**degree:
                return Shared(degree, int(a) // small**degree)
    if a.dtype.kind == "f":
        for degree in (1, -1):
            if np.allclose(a * (large / small) ** degree, b, rtol=4 * np.finfo(a.dtype).eps, atol=0):
                return Shared(degree)
    raise values.Coupled
