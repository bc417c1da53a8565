"""Runs a step that combines examples on the global batch, and only its networks on each replica's own rows.

Mixup, in-batch negatives and queues need no rule of their own in this way. Every replica repeats the cheap code around
the networks, slices their arguments and gathers their results.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Container, Hashable, Iterable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import annotate, call_sites, planning, source_lines, values
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.analysis.trace import Trace
from tfdist_ext._src.step.analysis.values import Layout, Rows, Shared, Unknown, Value
from tfdist_ext._src.step.analysis.verdict import SplitCall, Verdict
from tfdist_ext._src.step.keras import gathered_calls, known_code, replica_collectives

_Function = Callable[..., Any]
# Each call costs a collective in both passes.
_MAX_CALLS = 32
_MAX_TRACES = 4
_SMALL_SIZES = (5, 7)


@dataclasses.dataclass
class _Call:
    """A call of a layer in a trace with a static batch size, with the calls that it made."""

    site: Hashable
    layer: keras.Layer
    split: SplitCall | None
    inner: list[_Call]


def verdict_of(record: Callable[[Trace], planning.Judge], batch_size: int | None) -> Verdict | None:
    """Returns how to run a step on the global batch with split calls, or None if that is impossible or gains little.

    Args:
        record: See `planning.analyze`.
        batch_size: The size of the global batch, if the step needs it to be static.
    """
    excluded: set[Hashable] = set()
    with contextlib.suppress(Exception):  # The step then runs on one replica.
        whole = _with_static_size(record, batch_size)
        for _ in range(_MAX_TRACES):
            chosen = list(_outermost(whole.calls, excluded))
            if not 0 < len(chosen) <= _MAX_CALLS or 2 * _num_weights(chosen) < _num_weights(whole.calls):
                break
            trace = Trace(batch_size, {call.site: call.split for call in chosen if call.split})
            judge = record(trace)
            trace.regions.clear()
            verdict = planning.search(trace, judge)
            is_same = batch_size is None or source_lines.takes_same_path(trace.graph, whole.graph)
            if is_same and not verdict.coupling:
                return dataclasses.replace(verdict, needs_static_shapes=batch_size is not None)
            custom = {call.site for call in chosen if not known_code.is_per_example(call.layer)}
            if not (failed := trace.coupled_calls or custom):
                break
            excluded |= failed
    return None


def _with_static_size(record: Callable[[Trace], planning.Judge], batch_size: int | None) -> Trace:
    """Returns a trace whose static shapes show which tensors have a fixed number of rows per example."""
    if batch_size is not None:
        record(trace := Trace(batch_size))
        return trace
    # A step may limit the batch size from above, as a queue does, or from below.
    try:
        record(trace := Trace(_SMALL_SIZES[0]))
        record(other := Trace(_SMALL_SIZES[1]))
    except Exception:
        record(trace := Trace(planning.STATIC_BATCH_SIZES[0]))
        record(other := Trace(planning.STATIC_BATCH_SIZES[1]))
    pending = list(zip(trace.calls, other.calls, strict=True))
    for call, counterpart in pending:
        pending += zip(call.inner, counterpart.inner, strict=True)
        call.split = call.split and counterpart.split and call.split.common_with(counterpart.split)
    return trace


def _outermost(calls: Iterable[_Call], excluded: Container[Hashable]) -> Iterator[_Call]:
    for call in calls:
        yield from [call] if call.split and call.site not in excluded else _outermost(call.inner, excluded)


def _num_weights(calls: Iterable[_Call]) -> int:
    sizes = {id(weight): math.prod(weight.shape) for call in calls for weight in call.layer.trainable_weights}
    return sum(sizes.values())


@contextlib.contextmanager
def intercepting(model: keras.Model, verdict: Verdict | None = None) -> Iterator[None]:
    """Intercepts the layers whose calls a verdict splits; without a verdict, all candidates."""
    with contextlib.ExitStack() as stack:
        for layer in compat.layers_of(model) if verdict is None or verdict.split else ():
            if layer.weights:
                stack.enter_context(compat.replaced(layer, call=_intercepted(layer, layer.call)))
        yield


def _intercepted(layer: keras.Layer, original: _Function) -> _Function:
    @tf.autograph.experimental.do_not_convert
    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        sites, trace = call_sites.current(), trace_lib.current()
        site = None if sites is None else sites.next((id(layer), "split"))
        split = (call_sites.verdict() if trace is None else trace).split.get(site)
        if split is None and trace is not None and trace.batch_size:
            return _note(trace, trace.batch_size, _Call(site, layer, None, []), original, (args, kwargs))
        if split is None:
            return original(*args, **kwargs)
        own, joined = _on_replica() if trace is None else _in_analysis(trace, site)
        sizes = []

        def sliced(key: Hashable, tensor: tf.Tensor) -> tf.Tensor:
            if key not in split.inputs:
                return tensor
            sizes.append(tensor.shape[0] and tensor.shape[0] // split.inputs[key])
            return own(tensor, split.inputs[key])

        def gathered(key: Hashable, tensor: tf.Tensor) -> tf.Tensor:
            if key not in split.outputs:
                return tensor
            return tf.ensure_shape(
                joined(tensor), [sizes[0] and sizes[0] * split.outputs[key], *tensor.shape[1:]]
            )

        args, kwargs = gathered_calls.map_tensors(sliced, (args, kwargs))
        return gathered_calls.map_tensors(gathered, original(*args, **kwargs))

    return call


def _note(trace: Trace, size: int, call: _Call, original: _Function, arguments: tuple[Any, Any]) -> Any:
    """Makes a call, and records which of its tensors have a fixed number of rows per example."""

    def rows_per_example(structure: Any) -> dict[Hashable, int]:
        found = {}

        def note(key: Hashable, tensor: tf.Tensor) -> tf.Tensor:
            if tensor.shape.rank and tensor.shape[0] and tensor.shape[0] % size == 0:
                found[key] = tensor.shape[0] // size
            return tensor

        gathered_calls.map_tensors(note, structure)
        return found

    outer, trace.calls = trace.calls, call.inner
    outer.append(call)
    try:
        inputs, result = rows_per_example(arguments), original(*arguments[0], **arguments[1])
    finally:
        trace.calls = outer
    is_dense = all(isinstance(leaf, tf.Tensor) for leaf in trace_lib.tensors_in((arguments, result)))
    if call.site is not None and is_dense and inputs and (outputs := rows_per_example(result)):
        call.split = SplitCall(inputs, outputs)
    return result


def _on_replica() -> Sequence[_Function]:
    """Returns the functions that take the replica's rows of a tensor, and that gather those of all replicas."""
    replica = replica_state.current_replica()
    assert replica is not None
    # A replica without examples computes on the first one; gathering drops its result.
    start = tf.cumsum(replica.rows, exclusive=True)[replica.index] * tf.sign(replica.num_rows)
    stop = start + tf.maximum(replica.num_rows, 1)
    return (
        lambda tensor, rows: annotate.with_unknown_length(tensor[start * rows : stop * rows]),
        functools.partial(replica_collectives.gathered_batch, replica),
    )


def _in_analysis(trace: Trace, site: Hashable) -> Sequence[_Function]:
    """Like `_on_replica`, with annotations in place of the operations."""
    inputs = []

    def own(tensor: tf.Tensor, rows: int) -> tf.Tensor:
        def annotation(value: Value) -> Value:
            if values.is_constant(value):
                return Rows(0, Layout((rows,)))
            return values.merged_unknown([value]) or values.unresolved(part.op, [value])

        inputs.append(part := trace.annotate(annotate.with_unknown_length(tensor), annotation))
        return part

    def joined(tensor: tf.Tensor) -> tf.Tensor:
        def annotation(value: Value) -> Value:
            if planning.is_batch(value) and isinstance(value, Rows) and value.layout.selection is None:
                return Shared()
            if all(isinstance(trace.value(part), Rows) for part in inputs):
                trace.coupled_calls.add(site)
            return values.merged_unknown([value]) or Unknown(tensor.op)

        return trace.annotate(annotate.with_unknown_length(tensor), annotation)

    return own, joined
