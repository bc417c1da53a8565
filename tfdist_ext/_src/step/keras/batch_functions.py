"""Classifies a loss or metric function: per example, a mean, a sum, or not decomposable."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import draws, planning
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.analysis.dataflow import Dataflow
from tfdist_ext._src.step.analysis.trace import Trace
from tfdist_ext._src.step.analysis.values import Rows, Unknown
from tfdist_ext._src.step.analysis.verdict import Kind, Verdict
from tfdist_ext._src.step.keras import gathered_calls, known_code

# Up to this many values per example, the arguments are gathered; above it, batch-wide sums are reduced instead.
_MAX_GATHERED_WIDTH = 4096
UNDIVIDED = (Kind.NEITHER, Kind.IMPURE)
# By owner, for one graph or for eager code. A function may depend on Python state, which a new trace reads again.
_verdicts: weakref.WeakKeyDictionary[object, weakref.WeakKeyDictionary[object, dict[Hashable, Verdict]]]
_verdicts = weakref.WeakKeyDictionary()


def forget() -> None:
    """Has functions that run eagerly classified again."""
    _verdicts.clear()


def classify_loss(loss: keras.Loss, y_true: Any, y_pred: Any, sample_weight: Any) -> tuple[Kind, Verdict]:
    """Like `classify`, for a Keras loss before its reduction."""
    if type(loss).__call__ is not keras.losses.Loss.__call__:
        return classify(loss, loss, [y_true, y_pred, sample_weight])
    if _is_known(compat.function_of_loss(loss), y_pred):
        return Kind.ROWS, Verdict()

    def call(*arguments: Any) -> tf.Tensor:
        return loss.call(
            *keras.tree.map_structure(lambda x: keras.ops.convert_to_tensor(x, loss.dtype), arguments)
        )

    kind, verdict = classify(loss, call, [y_true, y_pred])
    is_masked = any(compat.keras_mask(leaf) is not None for leaf in keras.tree.flatten(y_pred))
    if kind in (Kind.MEAN, Kind.SUM) and (sample_weight is not None or is_masked):
        return Kind.NEITHER, verdict  # Keras multiplies the batch's value by the weight of every example.
    return kind, verdict


def _is_known(function: Callable[..., Any], y_pred: Any) -> bool:
    rank = y_pred.shape.rank if isinstance(y_pred, tf.Tensor) else None
    return rank is not None and rank > 0 and known_code.is_per_example_function(function, rank)


def _note_unclassified(owner: Any, leaves: list[Any]) -> None:
    """Leaves a user-defined function of ragged or sparse arguments to the step check, which a custom loop lacks."""
    replica = replica_state.current_replica()
    if not known_code.is_custom_function(owner) or known_code.is_declared_per_example(owner):
        return
    if trace := trace_lib.current():
        trace.has_unclassified_functions = True
    elif replica is not None and replica.recording.flow is not None:
        if any(isinstance(leaf, (tf.RaggedTensor, tf.SparseTensor)) for leaf in leaves):
            raise ValueError(
                f"`{owner.name}` has ragged or sparse arguments, so it cannot be analyzed in a custom loop. If it "
                "treats each example independently, decorate its function with `@tfdist_ext.batch.per_example`. "
                "Otherwise, pass dense tensors."
            )


def classify(owner: object, function: Callable[..., Any], arguments: list[Any]) -> tuple[Kind, Verdict]:
    """Returns how a function's results on parts of a batch combine, and the verdict to run it under.

    Args:
        owner: The loss or metric, for which the result is cached.
        function: The function.
        arguments: Its arguments: targets, predictions and possibly weights.
    """
    leaves = [leaf for leaf in keras.tree.flatten(arguments) if leaf is not None]
    is_dense = all(isinstance(leaf, (tf.Tensor, np.ndarray)) and leaf.shape != () for leaf in leaves)
    if not is_dense:
        _note_unclassified(owner, leaves)
    if not is_dense or _is_known(function, arguments[1]):
        return Kind.ROWS, Verdict()
    arguments = keras.tree.map_structure(lambda x: None if x is None else tf.convert_to_tensor(x), arguments)
    is_static = all(leaf.shape[0] is not None for leaf in leaves)
    settings = [value for value in vars(owner).values() if isinstance(value, (bool, str))]
    key = (
        is_static,
        *settings,
        *((str(x.shape[1:]), str(x.dtype), *compat.attachments_of(x)) for x in leaves),
    )
    graph = Kind if tf.executing_eagerly() else tf.compat.v1.get_default_graph()
    known = _verdicts.setdefault(graph, weakref.WeakKeyDictionary()).setdefault(owner, {})
    replica = replica_state.current_replica()
    if key not in known:
        strategy, flow = (None, None) if replica is None else (replica.strategy, replica.recording.flow)
        known[key] = replica_state.outside_of_everything(
            lambda: _analyze(strategy, function, arguments, is_static, flow)
        )
    verdict = known[key]
    if trace := trace_lib.current():
        trace.has_impure_functions |= verdict.logs == [Kind.IMPURE]
        trace.has_static_functions |= verdict.needs_static_shapes
    if verdict.logs == [Kind.IMPURE]:
        return Kind.IMPURE, verdict
    widths = [tf.TensorShape(leaf.shape)[1:].num_elements() for leaf in leaves]
    is_small = all(width is not None and width <= _MAX_GATHERED_WIDTH for width in widths)
    can_adjust = not is_small and replica is not None and replica.weighs_total and replica.share is not None
    if verdict.coupling or (verdict.adjustments and not can_adjust):
        return Kind.NEITHER, verdict
    return verdict.logs[0], verdict


class _Assignments(keras.StatelessScope):
    """Notes whether a function assigns a variable other than the state of a seed generator."""

    is_impure = False

    def add_update(self, update: tuple[keras.Variable, tf.Tensor]) -> None:
        self.is_impure |= not known_code.is_seed(update[0])
        super().add_update(update)


def _analyze(
    strategy: object,
    function: Callable[..., Any],
    arguments: list[Any],
    is_static: bool,
    flow: Dataflow | None,
) -> Verdict:
    scope, traces = _Assignments(), []

    def record(trace: Trace) -> planning.Judge:
        traces.append(trace)
        scope.state_mapping.clear()
        replica = replica_state.ReplicaState(strategy, 0, 1, recording=replica_state.Recording(is_whole=True))
        with trace.recording(), replica_state.entered(replica), scope:
            inputs = gathered_calls.map_tensors(
                lambda _, x: trace.batch(tf.TensorSpec(x.shape, x.dtype)), arguments
            )
            return _judge_of(trace, tf.convert_to_tensor(function(*inputs)))

    verdict = planning.analyze(record, is_static)
    captures = [tensor for trace in traces for tensor in trace.graph.external_captures]
    reads = any(
        tf.is_symbolic_tensor(one) or (flow is not None and flow.node(one).is_local) for one in captures
    )
    if reads or scope.is_impure or any(trace.interpreter.has_effects for trace in traces):
        return Verdict(logs=[Kind.IMPURE], needs_static_shapes=verdict.needs_static_shapes)
    return verdict


def _judge_of(trace: Trace, result: tf.Tensor) -> planning.Judge:
    def judge() -> Iterator[Unknown]:
        value = trace.value(result)
        if isinstance(value, Rows):
            is_regular = planning.is_batch(value) and value.layout.selection is None
            kind = Kind.ROWS if is_regular else Unknown(result.op)
        else:
            kind = planning.kind_of(value, result)
            if isinstance(kind, Kind) and result.shape.rank != 0:
                kind = Unknown(result.op)
        if isinstance(kind, Unknown):
            yield kind
        else:
            trace.verdict.logs = [kind]
            yield from draws.share(trace, may_broadcast=False)

    return judge
