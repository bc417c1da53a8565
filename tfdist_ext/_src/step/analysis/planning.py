"""Searches for the adjustments under which a traced function equals its single-device result."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import TypeAlias

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base.graph_walk import producers, reachable
from tfdist_ext._src.step.analysis import draw_layouts, source_lines, values
from tfdist_ext._src.step.analysis.call_sites import Site
from tfdist_ext._src.step.analysis.trace import Region, Trace
from tfdist_ext._src.step.analysis.values import Layout, Rows, Shared, Sizes, Total, Unknown, Value
from tfdist_ext._src.step.analysis.verdict import Kind, Verdict

# Classifies the results of a trace into `trace.verdict`, and yields those that it cannot classify.
Judge: TypeAlias = Callable[[], Iterator[Unknown]]

_MAX_PASSES = 64
# Primes, so that no other size is mistaken for a multiple of the batch size.
STATIC_BATCH_SIZES = (61, 67)
GATHER = "For speed, write `z = tfdist_ext.batch.gather(z)` for each per-example tensor that this operation combines."
_OTHER_PATH = "it computes something else for a static batch size than for an unknown one"
USE_DYNAMIC_SIZE = (
    "For speed, take the batch size from `tf.shape(x)[0]` instead of `x.shape[0]` or a constant."
)
_DECLARE = 'declare the loss of the step with `@tfdist_ext.batch.reduction("mean")` or `("sum")`.'
_REMEDIES = {
    ("LookupTable",): "For speed, use a fixed vocabulary, or hash the keys.",
    (
        "Assign",
        "ResourceScatter",
    ): "For speed, create the variable with `add_weight(trainable=False)` and call `assign`.",
    ("Iterator", "Queue"): "For speed, zip that dataset with the one that `fit` receives.",
    ("PyFunc", "EagerPyFunc"): "For speed, compute that value in a callback and keep it in a variable.",
    ("Random", "Stateless", "Truncated", "Multinomial"): (
        "For speed, draw it with `keras.random` and a `SeedGenerator`, outside of branches and loops."
    ),
}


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


def analyze(
    record: Callable[[Trace], Judge], is_static: bool = False, exchanges_once: bool = False
) -> Verdict:
    """Returns how to run a function on parts of a batch.

    Args:
        record: Runs the function in a trace, and returns the judge of its results.
        is_static: Whether the function will see a static batch size.
        exchanges_once: Whether the parts of a batch can exchange values only once per step.
    """
    plan = _search_one_exchange if exchanges_once else search
    dynamic: Trace | None
    try:
        dynamic = Trace()
        verdict = plan(dynamic, record(dynamic))
    except Exception as error:  # User code may raise anything on symbolic inputs; it then runs undivided.
        dynamic, verdict = None, _untraceable(error)
    if not (is_static or verdict.is_inconclusive):
        return verdict
    # Code that uses `x.shape[0]`, or loses static shapes, is traced with two fixed batch sizes instead.
    try:
        trace, other = map(Trace, STATIC_BATCH_SIZES)
        judge = record(trace)
        if dynamic is not None:
            is_same = source_lines.takes_same_path(dynamic.graph, trace.graph)
            is_same &= all(trace.sites.counts[site] == count for site, count in verdict.counts.items())
            is_same &= draw_layouts.have_same_shapes(dynamic, trace)
            if is_static and not is_same:
                verdict = _static_fallback(verdict, _OTHER_PATH)
                verdict.branches_on_static_shapes = True
            elif not (is_same and verdict.is_inconclusive):
                return verdict
        record(other)
        _define_constants(trace, trace.graph, other.graph)
        trace.regions.clear()
        return dataclasses.replace(
            plan(trace, judge),
            needs_static_shapes=verdict.needs_static_shapes,
            branches_on_static_shapes=verdict.branches_on_static_shapes,
        )
    except Exception as error:  # Nothing then shows that the dynamic trace is the one that runs.
        if verdict.needs_whole_batch:
            return verdict
        return _static_fallback(verdict, _describe_error(error, f"a batch size of {STATIC_BATCH_SIZES[0]}"))


def _static_fallback(verdict: Verdict, reason: str) -> Verdict:
    exact = verdict.on_whole_batch(reason, is_inconclusive=True, remedy=USE_DYNAMIC_SIZE)
    return dataclasses.replace(exact, needs_static_shapes=True)


def summary_of(error: BaseException) -> str:
    """Returns the type of an error and the beginning of its message, in one line."""
    lines = [line for line in str(error).splitlines() if line.strip()]
    return f"{type(error).__name__}: {' '.join(lines[:2])[:200]}"


def _describe_error(error: Exception, size: str) -> str:
    place = source_lines.place_of_error(error)
    return f"{'it' if place is None else f'the code at {place}'} cannot be traced for {size} ({summary_of(error)})"


def _untraceable(error: Exception) -> Verdict:
    reason = _describe_error(error, "an unknown batch size")
    remedy = f"{USE_DYNAMIC_SIZE} If the step needs the values of tensors in Python, {_DECLARE}"
    return Verdict(needs_static_shapes=True).on_whole_batch(reason, is_inconclusive=True, remedy=remedy)


def _search_one_exchange(trace: Trace, judge: Judge) -> Verdict:
    """Like `search`, but gathers the arguments of methods whose reductions across replicas depend on each other."""
    verdict = search(trace, judge)
    chained = set() if verdict.coupling else _chained_exchanges(trace)
    gathered: list[Region] = []
    for region in trace.regions:
        if chained & region.operations:
            other = search(trace, judge, [*gathered, region])
            if not other.coupling:
                gathered.append(region)
                if not (chained := _chained_exchanges(trace)):
                    return other
    return verdict


def _chained_exchanges(trace: Trace) -> set[tf.Operation]:
    """Returns the reductions across replicas that use the result of another."""
    exchanges = {op for op in trace.exchanges if op is not None}
    return {op for op in exchanges if not exchanges.isdisjoint(reachable(producers(op), producers))}


def search(trace: Trace, judge: Judge, regions: Sequence[Region] = ()) -> Verdict:
    """Returns the verdict on a recorded trace, with at least the arguments of `regions` gathered."""
    gathered = list(regions)
    first: Unknown | None = None
    while problem := _adjust(trace, judge, gathered):
        first = first or problem
        candidates = [
            region
            for region in trace.regions
            if region not in gathered and problem.cause in source_lines.with_inner(region.operations)
        ]
        if not candidates:
            return trace.verdict.on_whole_batch(
                _describe(first), first.is_opaque, first.remedy or _remedy(first)
            )
        gathered.append(candidates[0])
    verdict = trace.verdict
    verdict.draws = draw_layouts.plan(trace, gathered)
    for site in itertools.chain(
        *(verdict.adjustments, verdict.unweighted, verdict.summed_metrics, verdict.gathered),
        *(verdict.split, verdict.shared_seeds, verdict.broadcasts),
    ):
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


def _describe(problem: Unknown) -> str:
    op = problem.cause
    if not isinstance(op, tf.Operation):
        return str(op)
    effect = "cannot be analyzed" if problem.is_opaque else "depends on other examples or on the batch size"
    kind = "" if op.type in ("Snapshot", "Identity") else f"{op.type} "
    return f"the {kind}operation {source_lines.place_of(op)} {problem.effect or effect}"


def _remedy(problem: Unknown) -> str:
    op = problem.cause
    kind = op.type if isinstance(op, tf.Operation) else ""
    for prefixes, remedy in _REMEDIES.items():
        if problem.effect and kind.startswith(prefixes):
            return remedy
    if isinstance(op, tf.Operation) and _has_fixed_rows(op):
        return USE_DYNAMIC_SIZE
    if kind == "IdentityN" and problem.is_opaque:  # `per_example` does not make a custom gradient linear.
        return f"If its custom gradient is linear and treats each example independently, {_DECLARE}"
    if problem.is_opaque:
        return (
            "If that code treats each example independently, decorate it with `@tfdist_ext.batch.per_example`, or "
            + _DECLARE
        )
    return GATHER


def _has_fixed_rows(op: tf.Operation) -> bool:
    """Returns whether an operation uses a number in place of the batch size, or assumes one."""
    lengths = [tensor.shape[0] for tensor in (*op.inputs[:1], *op.outputs[:1]) if tensor.shape.rank]
    assumes = op.type in ("Reshape", "AddV2", "Sub", "Mul") and len(lengths) == 2 and lengths[1] is not None
    return op.type == "Const" or (assumes and any(t.shape.rank and t.shape[0] is None for t in op.inputs))


def _define_constants(trace: Trace, graph: tf.Graph, other: tf.Graph) -> None:
    """Finds the constants that depend on the batch size, by comparing the graphs of two batch sizes."""
    for op, counterpart in zip(graph.get_operations(), other.get_operations(), strict=True):
        if op.type != counterpart.type:
            raise values.Opaque
        for pair in zip(*map(source_lines.functions_of, (op, counterpart)), strict=True):
            _define_constants(trace, *pair)
        if op.type == "Const" and op.get_attr("value") != counterpart.get_attr("value"):
            a, b = (np.asarray(tf.get_static_value(each.outputs[0])) for each in (op, counterpart))
            try:
                trace.define(op.outputs[0], _constant(a, b))
            except values.Coupled:
                trace.define(op.outputs[0], Unknown(op))


def _constant(a: np.ndarray, b: np.ndarray) -> Value:
    small, large = STATIC_BATCH_SIZES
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
