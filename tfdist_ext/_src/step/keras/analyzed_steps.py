"""Analyzes a step of a Keras model: its gradients, assigned variables, logs and predictions."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, events
from tfdist_ext._src.step import overwritten, replica_state
from tfdist_ext._src.step.analysis import draw_layouts, planning, ported_steps
from tfdist_ext._src.step.analysis.draw_plan import IMPLIED, DrawPlan
from tfdist_ext._src.step.analysis.trace import Trace
from tfdist_ext._src.step.analysis.verdict import Kind, Verdict
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras import differences, known_code, python_state, split_calls
from tfdist_ext._src.step.keras.draws import parts, stateful
from tfdist_ext._src.step.keras.hooks import has_collectives, is_synchronous, is_tpu
from tfdist_ext._src.step.keras.recorded_step import RecordedStep
from tfdist_ext._src.step.plan import USE_WORKERS

_Function = Callable[..., Any]


def verdict_of(
    strategy: tf.distribute.Strategy,
    model: keras.Model,
    method: str,
    specs: Any,
    *,
    step: _Function | None = None,
    gradients_only: bool = False,
    batch_size: int | None = None,
    may_split: bool = False,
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
        batch_size: The size of the global batch, if it is static.
        may_split: Whether every replica can be given the global batch; see `split_calls`.
    """
    traces: list[Trace] = []
    python = python_state.Snapshot(model)
    verdict = _verdict_of(
        strategy, model, method, specs, step, gradients_only, batch_size, may_split, traces, python
    )
    if python.drawn_at:
        verdict = _with_python_draws(strategy, model, verdict, python.drawn_at, gradients_only)
    if is_synchronous(strategy) and strategy.extended.groups.layout.pipeline == 1:
        verdict = parts.with_whole_batch_if_unplaced(verdict, traces, bool(model.jit_compile))
    is_unseen = verdict.declared is not None and not traces
    calls = (trace.collectives & {"all_gather", "all_reduce"} for trace in traces)
    verdict.may_assume_even_parts = is_unseen or any(calls)
    places = (noise.place for trace in traces for noise in trace.noise.values())
    verdict.distorts_by_static_size = (
        compat.traces_static_batches(model) and "`RandomElasticTransform`" in places
    )
    if verdict.distorts_by_static_size and not (verdict.needs_static_shapes or is_synchronous(strategy)):
        differences.note(
            "`RandomElasticTransform` needs a static batch size", "batch with `drop_remainder=True`"
        )
    variables = overwritten.among(model.trainable_variables) if method == "train_step" else []
    # Only Keras' own step weights the loss before the backward pass, in which float8 layers measure gradients.
    is_exact = is_synchronous(strategy) and not known_code.runs_user_code(model, method)
    if verdict.coupling or not variables or (is_exact and all(map(overwritten.is_float8_state, variables))):
        return verdict
    return verdict.on_whole_batch(
        f"`{variables[0].path}` is overwritten with its gradient, which cannot be summed over parts of a batch",
        remedy="Only float8 layers in models without custom code are data-parallel, on synchronous workers.",
    )


def _with_python_draws(
    strategy: tf.distribute.Strategy, model: keras.Model, verdict: Verdict, place: str, gradients_only: bool
) -> Verdict:
    """Returns the verdict for a step that uses `random` or `np.random`."""
    if not is_synchronous(strategy) and (gradients_only or is_tpu(strategy)):
        differences.note(
            "the step draws random numbers in Python or NumPy", "use `keras.random` with a `SeedGenerator`"
        )
        return verdict
    if model.run_eagerly:
        return verdict.on_whole_batch(python_state.DRAWS, remedy=python_state.DRAWS_REMEDY)
    _check_python_draws(model, place)
    return verdict.on_whole_batch(python_state.DRAWS, remedy=python_state.DRAWS_REMEDY)


def reject_python_draws(strategy: tf.distribute.Strategy, model: keras.Model, specs: Any) -> None:
    """Raises what `verdict_of` raises for Python's and NumPy's generators, where no verdict is needed."""
    if compat.global_seed() is not None and known_code.runs_user_code(model, "train_step"):
        python = python_state.Snapshot(model)
        _trace_of(strategy, model, model.train_step, specs, None, python)
        _check_python_draws(model, python.drawn_at)


def reject_branches_on_size(
    model: keras.Model, method: str, analyze: Callable[[int], Verdict], where: str
) -> None:
    """Raises `ValueError` for a step that, without a static batch size, leaves the path of Keras' first batch."""
    if (
        known_code.runs_user_code(model, method)
        and analyze(planning.STATIC_BATCH_SIZES[0]).branches_on_static_shapes
    ):
        raise ValueError(
            f"`{method}` of model `{model.name}`{known_code.place_of_user_code(model, method)} computes "
            f"something else if `x.shape[0]` is None, which it is on {where} but not on one device. "
            "Use `tf.shape(x)[0]`, or batch with `drop_remainder=True`."
        )


def _check_python_draws(model: keras.Model, place: str) -> None:
    if place and stateful.is_reproducible(compat.global_seed(), is_compiled=False):
        raise ValueError(
            f"A step of model `{model.name}` draws random numbers in Python or NumPy at {place}. Tracing turns them "
            "into constants that depend on the number of traces, so the result would differ from one device. Draw "
            "them with `keras.random` or `tf.random`, or compile the model with `run_eagerly=True`."
        )


def _verdict_of(
    strategy: tf.distribute.Strategy,
    model: keras.Model,
    method: str,
    specs: Any,
    step: _Function | None,
    gradients_only: bool,
    batch_size: int | None,
    may_split: bool,
    traces: list[Trace],
    python: python_state.Snapshot,
) -> Verdict:
    declared = known_code.declared_reduction(model, method)

    def draws(has_custom_draws: bool) -> DrawPlan | None:
        """Plans the draws of a step that needs no other analysis."""
        if not has_custom_draws and (method != "train_step" or known_code.draws_along_first_axis(model)):
            return IMPLIED
        if (trace := _trace_of(strategy, model, step or getattr(model, method), specs, None, python)) is None:
            return None
        traces.append(trace)
        try:
            trace.interpret(())
            return draw_layouts.plan(trace, is_declared=declared is not None)
        except Exception as error:  # Any draw is then independent, and reported as such.
            logging.info("Cannot locate the random draws of model `%s`: %s", model.name, error)
            return None

    if declared in ("mean", "sum"):
        kind = Kind[declared.upper()]
        return Verdict(declared=kind, is_analyzed=True, gathers_explicitly=True, draws=draws(True))
    if declared is None and not known_code.runs_user_code(model, method):
        return Verdict(draws=draws(False))
    in_loops: set[int] = set()
    is_static = batch_size is not None or batches.static_num_rows(specs) is not None
    exchanges_once = not has_collectives(strategy)
    is_undecided = False

    def record(trace: Trace) -> planning.Judge:
        nonlocal is_undecided
        recording = RecordedStep(trace, strategy, model, gradients_only, in_loops, shares_draws=step is None)
        with python.restored():
            recording.analyze(step or getattr(model, method), specs)
        traces.append(trace)
        is_undecided |= trace.has_unclassified_functions
        in_loops.update(recording.assigned_in_loops)
        return recording.judge_outputs if method == "predict_step" else recording.judge

    def progress() -> object:
        return len(known_code.metrics_of(model)), compat.is_built(model), len(in_loops)

    def analyze() -> Verdict:
        nonlocal is_undecided
        # Loss and metric functions that depend on their arguments alone are classified when the step calls them.
        if declared is None and not known_code.needs_analysis(model, method):
            trace = Trace(planning.STATIC_BATCH_SIZES[0] if is_static else None)
            try:
                record(trace)
            except Exception:  # An eager step need not be traceable.
                is_undecided = True
            if not trace.has_impure_functions:
                num_stock = sum(noise.line.is_of_keras_layer for noise in trace.noise.values())
                plan = draws(is_undecided or num_stock < max(len(trace.noise), len(trace.seeds)))
                return Verdict(needs_static_shapes=trace.has_static_functions, draws=plan)
        before, verdict = progress(), planning.analyze(record, is_static, exchanges_once)
        # The first trace may have built the compiled losses and metrics, too late to intercept their calls.
        if before != progress():
            verdict = planning.analyze(record, is_static, exchanges_once)
        if python.drawn_at or not (verdict.coupling and may_split and declared is None):
            return verdict
        return split_calls.verdict_of(record, batch_size if verdict.needs_static_shapes else None) or verdict

    verdict = replica_state.outside_of_everything(analyze)
    if declared is None and method != "predict_step":
        ported_steps.reject_division(
            traces, strategy.num_replicas_in_sync, f"`{method}` of model `{model.name}`"
        )
    verdict.is_inconclusive |= is_undecided and not verdict.coupling
    verdict.is_custom_step = known_code.is_custom_step(model, method)
    return verdict if declared is None else verdict.on_whole_batch('its reduction is declared as "global"')


def verdict_without_exchange(
    strategy: tf.distribute.Strategy, model: keras.Model, specs: Any, step: _Function | None = None
) -> Verdict:
    """Like `verdict_of`, for training in which batches can only be combined afterwards, so no exact fallback exists."""
    verdict = verdict_of(strategy, model, "train_step", specs, step=step, gradients_only=True)
    if verdict.is_inconclusive:
        raise NotImplementedError(
            f"Cannot infer how to combine the gradients of several batches of model `{model.name}`, because "
            f"{verdict.coupling or 'a loss or metric cannot be analyzed'}. Declare the step with "
            '`@tfdist_ext.batch.reduction("mean")` or `("sum")`, or the function with `@tfdist_ext.batch.per_example`. '
            "Or train with `fit` under `Synchronous()` without `max_staleness`."
        )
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
    trace = _trace_of(
        strategy, model, getattr(model, method), specs, batch_size, python_state.Snapshot(model)
    )
    return None if trace is None else trace.graph


def _trace_of(
    strategy: tf.distribute.Strategy,
    model: keras.Model,
    step: _Function,
    specs: Any,
    batch_size: int | None,
    python: python_state.Snapshot,
) -> Trace | None:
    def record() -> Trace | None:
        trace = Trace(batch_size)
        try:
            with python.restored():
                RecordedStep(trace, strategy, model, gradients_only=False).analyze(step, specs)
        except Exception as error:  # An eager step need not be traceable.
            logging.info("Cannot trace a step of model `%s`: %s", model.name, error)
            return None
        return trace

    return replica_state.outside_of_everything(record)


def build_by_tracing(strategy: tf.distribute.Strategy, model: keras.Model, specs: Any) -> None:
    """Builds the layers that only a custom step or `compute_loss` calls, as the first step does on one device."""

    def trace() -> None:
        try:
            RecordedStep(Trace(), strategy, model, gradients_only=True).analyze(model.train_step, specs)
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
    remedy = verdict.remedy
    if remedy == planning.GATHER and not has_collectives(model.distribute_strategy):
        remedy = f"{remedy[:-1]}, or {USE_WORKERS.removeprefix('For speed, ')}"
    has_line = re.search(r"at \S+:\d+", verdict.coupling)
    place = "" if has_line else known_code.place_of_user_code(model, method)
    reported = vars(model).setdefault("_tfdist_ext_reported", set())
    if verdict.coupling not in reported:
        reported.add(verdict.coupling)
        logging.warning(
            "`%s` of model `%s`%s is not data-parallel, because %s. Results are exact, but one replica computes the "
            "whole batch, with up to %d times the time and activation memory per step. %s",
            *(method, model.name, place, verdict.coupling, num_replicas, remedy),
        )
