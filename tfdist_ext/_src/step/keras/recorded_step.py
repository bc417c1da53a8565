"""Captures a step of a Keras model for the analysis, and judges its gradients, effects, logs and predictions."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.sparse_gradients import values_of
from tfdist_ext._src.step import cells, replica_state
from tfdist_ext._src.step.analysis import annotate, draws, planning, source_lines, values
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.analysis.trace import Trace
from tfdist_ext._src.step.analysis.values import Shared, Unknown, Value
from tfdist_ext._src.step.analysis.verdict import Kind, Verdict
from tfdist_ext._src.step.capture import Application, Capture
from tfdist_ext._src.step.keras import (
    adjustments,
    batch_statistics,
    gathered_calls,
    known_code,
    metrics,
    repeated_ids,
    split_calls,
)
from tfdist_ext._src.step.keras.hooks import has_collectives, is_synchronous, is_tpu

_Function = Callable[..., Any]


class RecordedStep(Capture):
    """One trace of a step.

    Args:
        trace: The trace.
        strategy: The model's strategy.
        model: The model.
        gradients_only: Whether logs and assigned variables may be approximate.
        in_loops: What earlier traces found as `assigned_in_loops`.
        shares_draws: Whether the parts of a batch can agree on random numbers.
    """

    def __init__(
        self,
        trace: Trace,
        strategy: tf.distribute.Strategy,
        model: keras.Model,
        gradients_only: bool,
        in_loops: Iterable[int] = (),
        shares_draws: bool = False,
    ):
        super().__init__()
        self._trace, self._strategy, self._model = trace, strategy, model
        self._gradients_only, self._shares_draws = gradients_only, shares_draws and not gradients_only
        self._in_loops = set(in_loops)
        self._conditions: list[tf.Tensor] = []
        self._gradients: list[list[tf.Tensor]] = []
        self._history: list[tuple[int, tf.Tensor]] = []
        self._trained: set[int] = set()
        self._in_place: set[int] = set()
        self._lookups: list[tuple[keras.Variable, list[Any]]] = []
        self._obstacles: list[Unknown] = []
        self._needs_applied_values = False
        self._check_custom_gradients: Callable[[], list[Unknown]] = list

    def _condition(self) -> tf.Tensor:
        """Returns a tensor whose value is that of the predicates under which the current code runs."""

        def annotation(_: Value) -> Value:
            self._trace.note_batch_wide()
            return self._trace.interpreter.control

        return self._trace.annotate(tf.identity(0.0), annotation)

    def apply(self, replica: replica_state.ReplicaState, application: Application) -> None:
        """See `Capture`."""
        if inner := cells.inner_graphs(self.graph):
            self._conditions.append(self._condition())
            self._needs_applied_values |= not cells.runs_at_most_once(inner)
        self._gradients.append(
            [tf.convert_to_tensor(values_of(gradient)) for gradient in application.gradients]
        )
        trained = set(map(id, (*application.all_variables, *application.optimizer.variables)))
        self._in_place |= self.assigned.keys() & trained
        self._trained |= trained
        self._needs_applied_values |= (
            application.optimizer is not self._model.optimizer or len(self._gradients) > 1
        )

    def add_update(self, update: tuple[keras.Variable, tf.Tensor]) -> None:
        """See `Capture`."""
        super().add_update(update)
        variable = update[0]
        self._history.append((id(variable), self.state_mapping[id(variable)]))
        if variable.trainable and cells.inner_graphs(self.graph):
            self._history.append((id(variable), self._condition()))

    def get_current_value(self, variable: keras.Variable) -> Any:
        """See `Capture`."""
        self._needs_applied_values |= id(variable) in self._trained
        return super().get_current_value(variable)

    def analyze(self, step: _Function, specs: Any) -> None:
        """Traces a step on batches of some specs."""
        trace = self._trace
        with trace.recording(), contextlib.ExitStack() as stack:
            if self._strategy.num_replicas_in_sync > 1:
                stack.enter_context(self._strategy.scope())
                stack.enter_context(compat.ReplicaContext(self._strategy, replica_id_in_sync_group=0))
            share = trace.define(tf.compat.v1.placeholder(tf.float64, []), Shared(1))
            verdict = Verdict(is_analyzed=True, assigned_in_loops=self._in_loops)
            place = replica_state.ReplicaState(self._strategy, 0, 2, share, verdict=verdict)
            statistics = self._intercept(stack)
            with self.recording(place) as replica:
                outputs = compat.inlined(step)(keras.tree.map_structure(trace.batch, specs))
            leaves = [leaf for leaf in tf.nest.flatten(outputs) if tf.is_tensor(leaf)]
            self._outputs = [leaf for leaf in leaves if id(leaf) not in self.results]
            self._updates = {
                key: (self.initial_value(variable), self.state_mapping[key])
                for key, variable in self.assigned.items()
                if key not in statistics and not known_code.is_seed(variable)
            }
            if self._gradients:
                with Capture().recording(replica), trace.sites.inside("backward pass"):
                    self._check_custom_gradients = annotate.custom_gradients(trace)
                trace.annotate(tf.identity(0.0), self._mark_shared_tables)

    def _mark_shared_tables(self, value: Value) -> Value:
        """Ends each pass over a training step."""
        trace = self._trace
        for table, ids in self._lookups:
            # In a loop over the batch, each example counts as a constant.
            is_outermost = bool(ids) and all(getattr(one, "graph", trace.graph) is trace.graph for one in ids)
            repeated_ids.mark_shared(
                table, is_outermost and all(values.is_constant(trace.value(one)) for one in ids)
            )
        return value

    def _intercept(self, stack: contextlib.ExitStack) -> set[int]:
        """Intercepts layers and metrics; returns the `id`s of the variables that Keras' layers aggregate as usual."""
        statistics: set[int] = set()
        for layer in compat.layers_of(self._model):
            if isinstance(layer, keras.layers.Embedding) and (table := compat.table_of(layer)) is not None:
                ids: list[tf.Tensor] = []
                self._lookups.append((table, ids))
                stack.enter_context(compat.replaced(layer, call=_noting_inputs(layer.call, ids)))
            if not isinstance(layer, keras.Model) and known_code.is_per_example(layer):
                stack.enter_context(compat.replaced(layer, call=_trusted_layer(layer, layer.call)))
                statistics.update(map(id, layer.non_trainable_variables if layer.trainable else ()))
        for metric in known_code.metrics_of(self._model):
            is_other = isinstance(metric, (keras.metrics.Mean, keras.metrics.Sum)) or hasattr(
                metric, "metrics"
            )
            if not is_other and known_code.is_known(metric.update_state):
                stack.enter_context(
                    compat.replaced(metric, update_state=_trusted_metric(metric, metric.update_state))
                )
        stack.enter_context(batch_statistics.intercepting(self._obstacles))
        stack.enter_context(gathered_calls.intercepting(self._model))
        stack.enter_context(split_calls.intercepting(self._model))
        stack.enter_context(adjustments.watching_results(self._model.metrics))
        return statistics

    def judge(self) -> Iterator[Unknown]:
        """The judge of a step that returns logs; see `planning.Judge`."""
        trace, verdict = self._trace, self._trace.verdict
        problems = list(self._judge_state())
        for log in self._outputs:
            annotate.note_custom_terms(trace, trace.value(log))
            kind = planning.kind_of(trace.value(log), log)
            problems += [kind] if isinstance(kind, Unknown) else []
            verdict.logs.append(Kind.NEITHER if isinstance(kind, Unknown) else kind)
        verdict.is_approximate = bool(problems) and self._gradients_only
        if not self._gradients_only:
            yield from problems
        for gradients in self._gradients:
            found = [trace.value(gradient) for gradient in gradients]
            kinds = [
                planning.kind_of(*pair) for pair in zip(found, gradients, strict=True) if pair[0] != _ZERO
            ]
            yield from (kind for kind in kinds if isinstance(kind, Unknown))
            if Kind.SUM in kinds and Kind.MEAN in kinds:
                yield values.unresolved(gradients[0].op, found, is_global=False)
            verdict.applications.append(Kind.SUM if Kind.SUM in kinds else Kind.MEAN)
        yield from (value for value in map(trace.value, self._conditions) if isinstance(value, Unknown))
        yield from self._check_custom_gradients()
        if self._shares_draws:
            yield from draws.share(trace, may_broadcast=has_collectives(self._strategy))

    def judge_outputs(self) -> Iterator[Unknown]:
        """The judge of a step that returns predictions."""
        problems = list(self._judge_state())
        for output in self._outputs:
            if not planning.is_batch(value := self._trace.value(output)):
                cause = output.op if tf.is_symbolic_tensor(output) else "an output is not per example"
                problems.append(values.merged_unknown([value]) or Unknown(cause, effect="is not per example"))
        if self._shares_draws:
            problems += draws.share(self._trace, may_broadcast=False)
        # Replicas do not communicate while they predict.
        if self._trace.collectives:
            problems.append(Unknown("it communicates across replicas"))
        yield from (dataclasses.replace(problem, requests=frozenset()) for problem in problems)
        self._trace.regions.clear()

    def _judge_state(self) -> Iterator[Unknown]:
        trace, verdict = self._trace, self._trace.verdict
        verdict.assigned_in_place = self._in_place
        verdict.applies_in_place = bool(self._in_place) or self._needs_applied_values
        verdict.assigned_in_loops = self.assigned_in_loops - self._in_place
        yield from self._obstacles
        yield from self._judge_effects()
        for key, tensor in self._history:
            if key in self._in_place and not values.is_constant(value := trace.value(tensor)):
                yield value if isinstance(value, Unknown) else values.unresolved(tensor.op, [value])
        of_metrics = set(map(id, self._model.metrics_variables))
        for key, (old, new) in self._updates.items():
            value = trace.value(new)
            kind = planning.kind_of(value, new)
            if values.is_constant(value):
                verdict.updates[key] = "same"
            elif annotate.is_accumulated(trace.value(old), value):
                verdict.updates[key] = "sum"
            elif isinstance(kind, Unknown):
                yield kind
            else:
                verdict.updates[key] = "add" if kind is Kind.SUM else "mean"
                verdict.has_custom_terms |= kind is Kind.MEAN
            if verdict.updates.get(key) != "same" and key not in of_metrics:
                trace.batch_wide.add(new.op)

    def _judge_effects(self) -> Iterator[Unknown]:
        """Judges the effects that cannot be captured: those on lookup tables, `tf.Variable`s and iterators."""
        found, verdict = self._trace.interpreter, self._trace.verdict
        is_mirrored = is_synchronous(self._strategy)
        # The replicas of one process would each make the same change to what they share.
        is_shared = not is_mirrored or len(self._strategy.extended.worker_devices) > 1
        has_one_writer = (
            is_mirrored and is_shared and not (self._model.run_eagerly or verdict.applies_in_place)
        )
        # A loop over a dataset reads an iterator that lasts for one step.
        operations = source_lines.with_inner(self._trace.graph.get_operations() if found.reads else ())
        num_own = sum(op.type.startswith("AnonymousIterator") for op in operations)
        verdict.advances_iterators = len(set(found.reads)) > num_own
        verdict.writes_tables = bool(found.table_writes or (found.reads and is_shared))
        verdict.writes_variables = bool(found.reads) and not is_shared
        yield from (Unknown(op, effect="writes to a lookup table") for op in found.table_writes)
        yield from (Unknown(op, effect="advances an iterator") for op in found.reads if is_shared)
        for key, variable in self._written_variables().items():
            is_written_once = has_one_writer and not isinstance(variable, compat.DistributedVariable)
            verdict.writes_variables |= not is_written_once
            verdict.writes_tables |= is_written_once
            if key in found.batch_writes or is_written_once:
                yield Unknown(found.variable_writes[key], effect="writes to a `tf.Variable`")
        if self._trace.split:
            for op in source_lines.with_inner(self._trace.graph.get_operations()):
                if "PyFunc" in op.type and not op.outputs:
                    yield Unknown(op, effect="would be repeated by every replica")

    def _written_variables(self) -> dict[object, tf.Variable | None]:
        """Returns the variables that the step writes to directly, by the `id` of their captured handles."""
        graph, written = self._trace.graph, self._trace.interpreter.variable_writes
        if not written or is_tpu(self._strategy):  # There, every variable has a copy on each core.
            return dict.fromkeys(written)
        state = list(map(compat.stored, self._model.variables))
        if is_synchronous(self._strategy):
            state += map(self._strategy.extended.value_container, compat.captured_variables(graph))
        by_handle = {
            id(part.handle): variable
            for variable in state
            for part in (variable.values if isinstance(variable, compat.DistributedVariable) else [variable])
            if isinstance(part, tf.Variable)
            and variable.synchronization != tf.VariableSynchronization.ON_READ
        }
        return {
            id(inner): by_handle[id(outer)]
            for outer, inner in graph.captures
            if id(inner) in written and id(outer) in by_handle
        }


_ZERO = Shared(is_zero=True)


def _noting_inputs(call: _Function, inputs: list[tf.Tensor]) -> _Function:
    @tf.autograph.experimental.do_not_convert
    @functools.wraps(call)
    def noting(*args: Any, **kwargs: Any) -> Any:
        inputs.extend(trace_lib.tensors_in((args, kwargs)))
        return call(*args, **kwargs)

    return noting


def _trusted_layer(layer: keras.Layer, call: _Function) -> _Function:
    @tf.autograph.experimental.do_not_convert
    @functools.wraps(call)
    def trusted(*args: Any, **kwargs: Any) -> Any:
        inputs = trace_lib.tensors_in((args, kwargs))  # Image layers modify the dictionary that they receive.
        outputs, trace = call(*args, **kwargs), trace_lib.current()
        if trace is not None and inputs and known_code.is_per_example(layer, inputs[0].shape.rank):
            # Batch normalization couples examples, but per-replica statistics are its documented behavior.
            # Lookups of sparse and ragged IDs take sizes from batch-wide maxima, which the rules see as a coupling.
            is_dense = all(isinstance(tensor, tf.Tensor) for tensor in inputs) and inputs[0].dtype.is_floating
            trace.trust(
                inputs, outputs, if_blind=is_dense and not isinstance(layer, keras.layers.BatchNormalization)
            )
        return outputs

    return trusted


def _trusted_metric(metric: keras.Metric, update: _Function) -> _Function:
    @tf.autograph.experimental.do_not_convert
    @functools.wraps(update)
    def trusted(*args: Any, **kwargs: Any) -> Any:
        with metrics.annotating_update(metric, None, (args, kwargs), None):
            return update(*args, **kwargs)

    return trusted
