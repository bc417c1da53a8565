"""Analyzes a step of a Keras model: its gradients, assigned variables, logs and predictions."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext import compat, events
from tfdist_ext.keras_seams import adjustments, gathered_calls, known_code, metrics
from tfdist_ext.sharding.sparse_gradients import values_of
from tfdist_ext.step import replica_state
from tfdist_ext.step.capture import Application, Capture
from tfdist_ext.step.plan import SEVERAL_EXCHANGES
from tfdist_ext.step_analysis import annotate, planning, values
from tfdist_ext.step_analysis import trace as trace_lib
from tfdist_ext.step_analysis.trace import Trace
from tfdist_ext.step_analysis.values import Shared, Unknown
from tfdist_ext.step_analysis.verdict import Kind, Verdict

_Function = Callable[..., Any]


def verdict_of(
    strategy: tf.distribute.Strategy,
    model: keras.Model,
    method: str,
    specs: Any,
    *,
    step: _Function | None = None,
    gradients_only: bool = False,
) -> Verdict:
    """Returns how to run a step on parts of a batch.

    Runs on: every worker. The result depends on the program alone, so all workers agree. Nothing is executed.

    Args:
        strategy: The model's strategy.
        model: A built model.
        method: "train_step", "test_step" or "predict_step".
        specs: The specs of a batch.
        step: What to trace instead of that method.
        gradients_only: Whether logs and assigned variables may be approximate.
    """
    declared = known_code.declared_reduction(model, method)
    if declared in ("mean", "sum"):
        return Verdict(declared=Kind[declared.upper()], is_analyzed=True, gathers_explicitly=True)
    if declared is None and not known_code.needs_analysis(model, method):
        return Verdict()

    def record(trace: Trace) -> planning.Judge:
        recording = _Recording(trace, strategy, model, gradients_only)
        recording.analyze(step or getattr(model, method), specs)
        return recording.judge_outputs if method == "predict_step" else recording.judge

    def analyze() -> Verdict:
        before = len(known_code.metrics_of(model)), compat.is_built(model)
        verdict = planning.analyze(record)
        # The first trace may have built the compiled losses and metrics, too late to intercept their calls.
        is_complete = before == (len(known_code.metrics_of(model)), compat.is_built(model))
        return verdict if is_complete else planning.analyze(record)

    verdict = replica_state.outside_of_everything(analyze)
    verdict.is_custom_step = known_code.is_custom_step(model, method)
    return verdict if declared is None else verdict.on_whole_batch('its reduction is declared as "global"')


def verdict_without_exchange(
    strategy: tf.distribute.Strategy, model: keras.Model, specs: Any, step: _Function | None = None
) -> Verdict:
    """Like `verdict_of`, for training in which batches can only be combined afterwards, so no exact fallback exists."""
    verdict = verdict_of(strategy, model, "train_step", specs, step=step, gradients_only=True)
    if verdict.is_inconclusive:
        logging.warning(
            "Cannot infer how to combine the gradients of model `%s`, because %s. They are averaged, which gives wrong "
            'results unless the loss is a mean over examples. Declare it with `@tfdist_ext.batch.reduction("mean")` '
            'or `("sum")`.',
            *(model.name, verdict.coupling),
        )
        return Verdict()
    if verdict.is_approximate:
        logging.warning(
            "Some logs or assigned variables of model `%s` do not decompose over examples. They are averaged over "
            "the batches of a step and may differ from single-device values. Track sums and counts instead.",
            model.name,
        )
    return verdict


def graph_of(
    strategy: tf.distribute.Strategy, model: keras.Model, method: str, specs: Any, batch_size: int | None
) -> tf.Graph | None:
    """Returns the graph of a step for the first replica, without the updates; None if the step cannot be traced."""

    def record() -> tf.Graph | None:
        trace = Trace(batch_size)
        try:
            _Recording(trace, strategy, model, gradients_only=False).analyze(getattr(model, method), specs)
        except Exception as error:  # An eager step need not be traceable.
            logging.info("Cannot trace `%s` of model `%s`: %s", method, model.name, error)
            return None
        return trace.graph

    return replica_state.outside_of_everything(record)


def build_by_tracing(strategy: tf.distribute.Strategy, model: keras.Model, specs: Any) -> None:
    """Builds the layers that only a custom step or `compute_loss` calls, as the first step does on one device."""

    def trace() -> None:
        try:
            _Recording(Trace(), strategy, model, gradients_only=True).analyze(model.train_step, specs)
        except Exception as error:  # The step raises it again when it runs.
            logging.debug("Cannot build model `%s` from its `train_step`: %s", model.name, error)
        with strategy.scope(), keras.StatelessScope():
            pass  # Keras initializes deferred variables when such a scope ends.

    replica_state.outside_of_everything(trace)


def report(model: keras.Model, method: str, verdict: Verdict, num_replicas: int) -> None:
    """Records how a step runs, and warns if it is not data-parallel."""
    events.emit(
        "step_planned",
        model=model.name,
        method=method,
        data_parallel=not verdict.coupling,
        reason=verdict.coupling,
    )
    if verdict.coupling is None or known_code.declared_reduction(model, method) == "global":
        return
    if verdict.writes_tables or verdict.writes_variables:
        remedy = "For speed, update state with `keras.Variable.assign`, or use a fixed vocabulary."
    elif verdict.coupling == SEVERAL_EXCHANGES:
        remedy = "For speed, use `tfdist_ext.MultiWorkerMirroredStrategy()`."
    elif verdict.is_inconclusive:
        remedy = (
            "If that code treats each example independently, decorate it with `@tfdist_ext.batch.per_example`, or "
            'declare the loss of the step with `@tfdist_ext.batch.reduction("mean")` or `("sum")`.'
        )
    else:
        remedy = "For speed, write `z = tfdist_ext.batch.gather(z)` for each per-example tensor that the loss combines."
    reported = vars(model).setdefault("_tfdist_ext_reported", set())
    if verdict.coupling not in reported:
        reported.add(verdict.coupling)
        logging.warning(
            "`%s` of model `%s` is not data-parallel, because %s. Results are exact, but one replica computes the "
            "whole batch, with up to %d times the time and activation memory per step. %s",
            *(method, model.name, verdict.coupling, num_replicas, remedy),
        )


class _Recording(Capture):
    """Captures a step for the analysis, and classifies what it produces."""

    def __init__(
        self, trace: Trace, strategy: tf.distribute.Strategy, model: keras.Model, gradients_only: bool
    ):
        super().__init__()
        self._trace, self._strategy, self._model = trace, strategy, model
        self._gradients_only = gradients_only
        self._gradients: list[list[tf.Tensor]] = []
        self._history: list[tuple[int, tf.Tensor]] = []
        self._trained: set[int] = set()
        self._in_place: set[int] = set()
        self._needs_applied_values = False
        self._check_custom_gradients: Callable[[], list[Unknown]] = list

    def apply(self, replica: replica_state.ReplicaState, application: Application) -> None:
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
        super().add_update(update)
        self._history.append((id(update[0]), self.state_mapping[id(update[0])]))

    def get_current_value(self, variable: keras.Variable) -> Any:
        self._needs_applied_values |= id(variable) in self._trained
        return super().get_current_value(variable)

    def analyze(self, step: _Function, specs: Any) -> None:
        trace = self._trace
        with trace.recording(), contextlib.ExitStack() as stack:
            if self._strategy.num_replicas_in_sync > 1:
                stack.enter_context(self._strategy.scope())
                stack.enter_context(compat.ReplicaContext(self._strategy, replica_id_in_sync_group=0))
            share = trace.define(tf.compat.v1.placeholder(tf.float64, []), Shared(1))
            place = replica_state.ReplicaState(self._strategy, 0, 2, share, verdict=Verdict(is_analyzed=True))
            statistics = self._intercept(stack)
            with self.recording(place) as replica:
                outputs = compat.inlined(step)(keras.tree.map_structure(trace.batch, specs))
            leaves = [leaf for leaf in tf.nest.flatten(outputs) if tf.is_tensor(leaf)]
            self._outputs = [leaf for leaf in leaves if id(leaf) not in self.results]
            self._updates = {
                key: (self.initial_value(variable), self.state_mapping[key])
                for key, variable in self.assigned.items()
                if key not in statistics
            }
            if self._gradients:
                with Capture().recording(replica), trace.sites.inside("backward pass"):
                    self._check_custom_gradients = annotate.custom_gradients(trace)

    def _intercept(self, stack: contextlib.ExitStack) -> set[int]:
        """Intercepts layers and metrics; returns the `id`s of the variables that Keras' layers aggregate as usual."""
        statistics: set[int] = set()
        for layer in compat.layers_of(self._model):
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
        stack.enter_context(gathered_calls.intercepting(self._model))
        stack.enter_context(adjustments.watching_results(self._model.metrics))
        return statistics

    def judge(self) -> Iterator[Unknown]:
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
        yield from self._check_custom_gradients()

    def judge_outputs(self) -> Iterator[Unknown]:
        problems = list(self._judge_state())
        for value in map(self._trace.value, self._outputs):
            if not planning.is_batch(value):
                problems.append(
                    value if isinstance(value, Unknown) else Unknown("an output is not per example")
                )
        # Replicas do not communicate while they predict.
        if self._trace.collectives:
            problems.append(Unknown("it communicates across replicas"))
        yield from (Unknown(problem.cause, is_opaque=problem.is_opaque) for problem in problems)
        self._trace.regions.clear()

    def _judge_state(self) -> Iterator[Unknown]:
        trace, verdict = self._trace, self._trace.verdict
        verdict.assigned_in_place = self._in_place
        verdict.applies_in_place = bool(self._in_place) or self._needs_applied_values
        verdict.writes_tables = bool(trace.interpreter.table_writes)
        writes = trace.interpreter.variable_writes.keys()
        verdict.writes_variables = bool(writes and writes & self._state_handles())
        if verdict.writes_tables or verdict.writes_variables:
            state = "a lookup table" if verdict.writes_tables else "a `tf.Variable`"
            yield Unknown(f"it writes batch data to {state}")
        for key, tensor in self._history:
            if key in self._in_place and not values.is_constant(value := trace.value(tensor)):
                yield value if isinstance(value, Unknown) else values.unresolved(tensor.op, [value])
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

    def _state_handles(self) -> set[object]:
        """Returns the `id`s of the captured handles of Keras variables and of mirrored variables."""
        graph, state = self._trace.graph, list(map(compat.stored, self._model.variables))
        if self._strategy.num_replicas_in_sync > 1:
            containers = map(self._strategy.extended.value_container, graph.variables)
            state += [v for v in containers if isinstance(v, compat.DistributedVariable)]
        handles = {
            id(part.handle)
            for variable in state
            for part in (variable.values if isinstance(variable, compat.DistributedVariable) else [variable])
            if isinstance(part, tf.Variable)
            and variable.synchronization != tf.VariableSynchronization.ON_READ
        }
        return {id(inner) for outer, inner in graph.captures if id(outer) in handles}


_ZERO = Shared(is_zero=True)


def _trusted_layer(layer: keras.Layer, call: _Function) -> _Function:
    @tf.autograph.experimental.do_not_convert
    @functools.wraps(call)
    def trusted(*args: Any, **kwargs: Any) -> Any:
        inputs = trace_lib.tensors_in((args, kwargs))  # Image layers modify the dictionary that they receive.
        outputs, trace = call(*args, **kwargs), trace_lib.current()
        if trace is not None and inputs and known_code.is_per_example(layer, inputs[0].shape.rank):
            trace.trust(inputs, outputs)
        return outputs

    return trusted


def _trusted_metric(metric: keras.Metric, update: _Function) -> _Function:
    @tf.autograph.experimental.do_not_convert
    @functools.wraps(update)
    def trusted(*args: Any, **kwargs: Any) -> Any:
        with metrics.annotating_update(metric, None, (args, kwargs), None):
            return update(*args, **kwargs)

    return trusted
