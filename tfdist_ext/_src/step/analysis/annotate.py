"""Annotations for the calls that the analysis does not derive from their operations."""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import consumers, reachable
from tfdist_ext._src.step.analysis import planning, values
from tfdist_ext._src.step.analysis.call_sites import Site
from tfdist_ext._src.step.analysis.trace import Trace
from tfdist_ext._src.step.analysis.values import Rows, Shared, Term, Total, Unknown, Value
from tfdist_ext._src.step.analysis.verdict import Adjustment, Kind

LOSS = "loss"


def reduction(trace: Trace, site: Hashable, result: tf.Tensor) -> tf.Tensor:
    """Makes a sum, mean, extreme or contraction adjustable if it reduces the batch axis."""
    op = result.op

    def annotation(derived: Value) -> Value:
        operand = next((value for value in map(trace.value, op.inputs) if isinstance(value, Rows)), None)
        if operand is None:
            return derived
        if isinstance(
            derived, Unknown
        ):  # An extreme, or a mean over a number of rows that depends on the data.
            is_supported = not derived.is_opaque and derived.cause is op and not operand.degree
            is_supported &= op.type in ("Mean", "Max", "Min")
            return trace.requiring_global(site, op) if is_supported else derived
        if not isinstance(derived, Total):
            return derived
        (degree,) = values.degrees_of(derived)
        if result.dtype.is_integer and site in trace.chosen:  # Integers cannot be rescaled.
            if degree != 1 or trace.chosen[site][0]:
                return Unknown(op)
            trace.chosen[site] = 0, True
        return trace.adjustable(site, degree)

    return trace.annotate(result, annotation)


def size(trace: Trace, site: Hashable, integer: tf.Tensor) -> tf.Tensor:
    """Returns a copy of an integer that can be made global if it is a multiple of the batch size."""
    copy = tf.identity(integer)

    def annotation(value: Value) -> Value:
        return trace.scalable(site, copy, value) if isinstance(value, Shared) and value.degree == 1 else value

    return trace.annotate(copy, annotation)


def gradient_site(site: Hashable, index: int, source: object) -> Hashable:
    """Returns the site of one gradient. Those of variables share one, so that they are reduced together."""
    return Site(site, index, 0) if site is not None and isinstance(source, tf.Tensor) else site


def note_custom_terms(trace: Trace, value: Value) -> None:
    """Records whether a loss or a log has terms that no Keras loss reduced."""
    if isinstance(value, Total):
        sites = [term.site for term in value.terms if not term.is_shared]
        trace.verdict.has_custom_terms |= any(not isinstance(s, Site) or s.location != LOSS for s in sites)


def gradients(
    trace: Trace, target_site: Hashable, site: Hashable, targets: Sequence[tf.Tensor], sources: Sequence[Any]
) -> list[tf.Tensor]:
    """Returns stand-ins for gradients. They scale like their target, so the backward pass is not traced."""
    targets = [tf.convert_to_tensor(target) for target in targets]
    cause = targets[0].op

    def annotation(index: int, _: Value) -> Value:
        source, own_site = sources[index], gradient_site(site, index, sources[index])
        found, of_source = [trace.value(target) for target in targets], trace.value(source)
        if unknown := values.merged_unknown([*found, of_source]):
            return unknown
        # A target that is not a scalar is summed.
        loss = values.added([values.total(v.degree + 1) if isinstance(v, Rows) else v for v in found])
        note_custom_terms(trace, loss)
        degree, *others = values.degrees_of(loss)
        if others:
            return values.unresolved(cause, [loss], is_global=False)
        if degree and trace.communicates:
            if target_site is None:
                return Unknown(cause, is_opaque=True)
            trace.verdict.adjustments[target_site] = Adjustment(degree, 0, is_global=False)
        if isinstance(of_source, Rows):
            rows = Rows(of_source.axis, of_source.layout, degree - 1 - of_source.degree)
            return trace.scalable(own_site, results[index], rows) if own_site and rows.degree else rows
        if not values.is_constant(of_source):
            return values.unresolved(cause, [of_source])
        return values.total(degree) if site is None else trace.adjustable(own_site, degree)

    results = _stand_ins(trace, [tf.TensorSpec(source.shape, source.dtype) for source in sources], annotation)
    return results


def _stand_ins(
    trace: Trace, specs: Sequence[tf.TensorSpec], annotation: Callable[[int, Value], Value]
) -> list[tf.Tensor]:
    trace.num_gradients += 1
    # Not constants, from which `keras.ops.cond` would choose a branch while it is traced.
    return [
        trace.stand_in(tf.compat.v1.placeholder(spec.dtype, spec.shape), functools.partial(annotation, index))
        for index, spec in enumerate(specs)
    ]


def jacobians(
    trace: Trace, site: Hashable, target: tf.Tensor, sources: Sequence[Any], is_batched: bool
) -> list[tf.Tensor]:
    """Returns stand-ins for the results of `tape.jacobian`, or of `tape.batch_jacobian` if `is_batched`."""

    def annotation(index: int, _: Value) -> Value:
        value, of_source, cause = trace.value(target), trace.value(sources[index]), results[index].op
        if unknown := values.merged_unknown([value, of_source]):
            return unknown
        # Replicas have different numbers of targets, so they cannot communicate in the backward pass of each.
        exchanges = trace.exchanges - {result.op for result in results}
        if exchanges or trace.collectives or trace.verdict.gathered or trace.split:
            return Unknown(cause, is_opaque=True, effect="computes a Jacobian of batch-wide values")
        if is_batched and isinstance(value, Rows) and isinstance(of_source, Rows):
            if value.axis == of_source.axis == 0:
                return values.scaled(value, -of_source.degree)
        elif values.is_constant(of_source):
            if isinstance(value, Rows) or values.is_constant(value):
                return value if isinstance(value, Rows) else Shared()
            note_custom_terms(trace, value)
            degree, *others = values.degrees_of(value)
            if others:
                return values.unresolved(cause, [value], is_global=False)
            own_site = gradient_site(site, index, sources[index])
            return values.total(degree) if site is None else trace.adjustable(own_site, degree)
        return Unknown(cause, is_opaque=True, effect="computes a Jacobian with respect to the batch")

    specs = [tf.TensorSpec(target.shape.concatenate(s.shape[is_batched:]), s.dtype) for s in sources]
    results = _stand_ins(trace, specs, annotation)
    return results


def derivative(trace: Trace, result: tf.Tensor, is_connected: bool = True) -> tf.Tensor:
    """Annotates a derivative whose operations were traced. They lack the adjustments, and end at every stand-in."""
    # Forward mode takes gradients itself, in functions of its own.
    follows_gradients = any(
        op.type == "Snapshot" and op.inputs[0].op.type == "Placeholder"
        for op in tf.compat.v1.get_default_graph().get_operations()
    )

    def annotation(derived: Value) -> Value:
        if trace.chosen or trace.communicates or follows_gradients or not is_connected:
            return Unknown(copy.op, is_opaque=True, effect="differentiates gradients or batch-wide values")
        return derived

    copy = trace.stand_in(result, annotation)
    return copy


def opaque(trace: Trace, tensor: tf.Tensor, effect: str) -> tf.Tensor:
    """Returns a copy of a tensor about which nothing is known."""
    copy = trace.stand_in(tensor, lambda _: Unknown(copy.op, is_opaque=True, effect=effect))
    return copy


def custom_gradients(trace: Trace) -> Callable[[], list[Unknown]]:
    """Traces the `tf.custom_gradient` functions of a graph, and returns a check that they are linear per example."""
    checks, forward = [], trace.graph.get_operations()
    known = set(forward)
    for op in forward:
        function = compat.custom_gradient_of(op)
        if function is not None:
            users = reachable([op], lambda one: known.intersection(consumers(one)))
            annotation = functools.partial(
                _gradient_of_mean, trace, [out for one in users for out in one.outputs]
            )
            upstream = [trace.stand_in(tensor, annotation) for tensor in op.outputs]
            checks += [(op, *pair) for pair in zip(op.inputs, function(op, *upstream), strict=False)]

    def problems() -> list[Unknown]:
        # An unknown forward value is accepted only inside trusted code, such as Keras' CTC loss.
        seen = [check for check in checks if not isinstance(trace.value(check[0].outputs[0]), Unknown)]
        pairs = [(op, trace.value(x), trace.value(dx)) for op, x, dx in seen if dx is not None]
        return [Unknown(op, is_opaque=True) for op, x, dx in pairs if not _is_linear(x, dx)]

    return problems


def _gradient_of_mean(trace: Trace, later: Sequence[tf.Tensor], value: Value) -> Value:
    """Returns the gradient that arrives at a value, given all tensors that are computed from it."""
    if isinstance(value, Rows):
        return Rows(value.axis, value.layout, -1 - value.degree)
    found = list(map(trace.value, later))
    # A step on the global batch depends on a replica only through the rows that its split calls receive.
    is_local = any(isinstance(one, Rows) if trace.split else not values.is_constant(one) for one in found)
    return values.total(0) if values.is_constant(value) and is_local else Shared()


def _is_linear(x: Value, dx: Value) -> bool:
    """Returns whether a custom gradient scales like the gradient of a mean."""
    if isinstance(x, Rows):
        return isinstance(dx, Rows) and dx.degree == -1 - x.degree
    return isinstance(dx, (Shared, Total)) and values.degrees_of(dx) <= {0}


def _is_weighted_by_keras_seams(
    trace: Trace, site: Hashable, arguments: Sequence[tf.Tensor], kind: Kind
) -> bool:
    """Returns whether a loss or metric receives the local batch, which it weights by itself."""
    layout = trace.layout_of(arguments)
    if layout is None or layout.selection is not None or kind is Kind.IMPURE:
        return False
    if kind is Kind.NEITHER and layout.blocks != (1,):
        return False
    if site is not None:
        trace.weighted_calls.add(site)
    for sites in (trace.verdict.unweighted, trace.verdict.summed_metrics):
        sites -= {inner for inner in sites if site and isinstance(inner, Site) and inner.parent == site}
    return True


def _unweighted(trace: Trace, site: Hashable, arguments: Sequence[tf.Tensor], derived: Value) -> Value:
    if unknown := values.merged_unknown(map(trace.value, arguments)):
        return unknown
    if site is None:
        effect = "belongs to a loss or metric that is called inside a branch, a loop or a `tf.function`"
        return Unknown(trace.interpreter.outermost, is_opaque=True, effect=effect)
    trace.verdict.unweighted.add(site)
    return derived


def loss(
    trace: Trace, site: Hashable, arguments: Sequence[tf.Tensor], result: tf.Tensor, kind: Kind
) -> tf.Tensor:
    """Annotates the result of a Keras loss: on the local batch it is a mean, whatever its reduction."""
    if kind is Kind.ROWS:
        trace.trust(arguments, result)

    def annotation(derived: Value) -> Value:
        if result.shape.rank == 0 and _is_weighted_by_keras_seams(trace, site, arguments, kind):
            return trace.adjustable(site, 0)
        return _unweighted(trace, site, arguments, derived)

    return trace.stand_in(result, annotation)


def metric_update(
    trace: Trace,
    site: Hashable,
    arguments: Sequence[tf.Tensor],
    old: tf.Tensor,
    new: tf.Tensor,
    kind: Kind | None,
) -> tf.Tensor:
    """Annotates a variable of a Keras metric: on the local batch it grows by a sum.

    Args:
        trace: The trace.
        site: The call.
        arguments: Its tensor arguments.
        old: The variable's value before the call.
        new: Its value after the call.
        kind: The kind of the function that a `MeanMetricWrapper` averages; None for other metrics.
    """

    def annotation(derived: Value) -> Value:
        if kind is None:
            if trace.layout_of(arguments) is None:
                return derived
        elif not _is_weighted_by_keras_seams(trace, site, arguments, kind):
            return _unweighted(trace, site, arguments, derived)
        before = trace.value(old)
        return before if isinstance(before, Unknown) else values.added([before, values.total(1)])

    return trace.stand_in(new, annotation)


def metric_scalar(trace: Trace, site: Hashable, scalar: tf.Tensor) -> tf.Tensor:
    """Annotates the scalar that a `Mean` or `Sum` receives, which converts a sum over examples to a mean."""

    def annotation(value: Value) -> Value:
        note_custom_terms(trace, value)
        if site is None or planning.kind_of(value, scalar) is not Kind.SUM:
            return value
        trace.verdict.summed_metrics.add(site)
        return values.scaled(value, -1)

    return trace.stand_in(scalar, annotation)


def is_accumulated(old: Value, new: Value) -> bool:
    """Returns whether a variable's new value is its old value plus a sum over examples."""
    if not isinstance(new, Total) or not isinstance(old, Shared) or old.variable is None:
        return False
    return {term for term in new.terms if term.degree != 1} == {Term(0, None, True, old.variable)}


def metric_result(
    trace: Trace, site: Hashable, result: Any, states: Sequence[tuple[tf.Tensor, tf.Tensor]]
) -> Any:
    """Annotates a metric's result, which can be computed from the accumulated states of all replicas."""

    def annotation(derived: Value) -> Value:
        pairs = [(trace.value(old), trace.value(new)) for old, new in states]
        if pairs and all(is_accumulated(*pair) for pair in pairs):
            return trace.requiring_global(site, "it computes with the result of a metric")
        return values.merged_unknown(new for _, new in pairs) or derived

    return keras.tree.map_structure(
        lambda leaf: trace.stand_in(leaf, annotation) if isinstance(leaf, tf.Tensor) else leaf, result
    )


def with_unknown_length(tensor: tf.Tensor, axis: int = 0) -> tf.Tensor:
    """Returns a tensor without the static length of one axis."""
    shape = tensor.shape.as_list()
    shape[axis] = None
    return tf.compat.v1.placeholder_with_default(tensor, shape)


def collective(trace: Trace, name: str, tensor: tf.Tensor) -> tf.Tensor:
    """Annotates a collective of the replica context. It must receive the value as the user computed it."""
    trace.collectives.add(name)

    def annotation(value: Value) -> Value:
        trace.note_batch_wide()
        if isinstance(value, Unknown):
            return value
        if isinstance(value, Total):
            is_changed = any(term.site in trace.verdict.adjustments for term in value.terms)
        else:
            is_changed = not isinstance(value, Rows) and bool(
                trace.chosen or trace.verdict.gathered or trace.split
            )
            is_changed &= values.is_constant(value)
        return (
            Unknown(result.op, is_opaque=True, effect=f"passes other batch-wide values to `{name}`")
            if is_changed
            else Shared()
        )

    result = trace.stand_in(tensor, annotation)
    return result


def explicit(trace: Trace, name: str, site: Hashable, operand: tf.Tensor, result: tf.Tensor) -> tf.Tensor:
    """Annotates an operation of `tfdist_ext.batch`. It runs locally if its operand is already global."""
    trace.collectives.add(name)

    def annotation(derived: Value) -> Value:
        value = trace.value(operand)
        if name == "gather":
            is_valid = planning.is_batch(value)
        elif isinstance(value, Rows):
            is_valid = not value.degree and not isinstance(derived, Rows)
        else:
            expected = Kind.SUM if name == "global_sum" else Kind.MEAN
            is_valid = not values.is_constant(value) and planning.kind_of(value, operand) is expected
            is_valid &= name == "global_sum" or operand.shape.rank == 0
        if is_valid and site is not None:
            trace.note_batch_wide()
            return Shared()
        return _unweighted(trace, site, [operand], derived)

    return trace.stand_in(result, annotation)
