"""What is one step? Compute on each replica, aggregate, apply once.

`TrainStep` and `TestStep` are the functions that Keras hands to `strategy.run`; the strategy sees their
`run_distributed` and leaves the step to them.
"""

from __future__ import annotations

from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.data.replicas import replica_values
from tfdist_ext.keras_seams import analyzed_steps, gathered_calls, random_ops, replica_state
from tfdist_ext.keras_seams.recorder import NeedsInPlace, Recorder, RecordingScope, watching_results
from tfdist_ext.step_analysis import call_sites
from tfdist_ext.step_analysis.verdict import Verdict
from tfdist_ext.synchronous import features
from tfdist_ext.synchronous.gradients import update as gradient_update
from tfdist_ext.synchronous.gradients.path import GradientPath
from tfdist_ext.synchronous.steps import contribution, step_batches, step_clock, xla
from tfdist_ext.synchronous.steps.distributed_step import DistributedStep


class MetricsWereMade(Exception):  # noqa: N818 - a signal between two traces, not an error
    """Metrics of the model got their variables on the way: their results were not watched."""


class _Step(DistributedStep):
    """One step of a Keras model under a synchronous strategy.

    Modes, tried in this order, the choice kept for later traces:
        guarded   a replica without rows skips the model (a branch of the graph)
        masked    every replica runs the model, an empty one on a row of zeros whose results are masked;
                  for models that communicate in their forward pass
        in place  masked, and gradients are summed and applied inside the step
    """

    def __init__(self, model, clock: step_clock.StepClock | None = None):
        self.model = model
        self._clock = clock
        self.marks = step_clock.StepMarks()
        self._masked = False
        self._in_place = False
        self._reported = False
        self._verdict = Verdict()
        self._verdicts: dict[str, Verdict] = {}

    def __call__(self, data):
        return self.python_step(data)

    _name = "step"
    _method = ""

    def python_step(self, data):
        """The model's own step."""
        raise NotImplementedError

    @property
    def verdict(self) -> Verdict:
        """The analysis of the latest trace."""
        return self._verdict

    @property
    def applies_in_place(self) -> bool:
        """Whether gradients are applied before the step's last collective."""
        return self._in_place

    @property
    def _optimizer(self):
        return None

    def run_distributed(self, strategy, args):
        """Runs the step on every local replica and returns the logs of the global batch.

        Args:
            strategy: The strategy.
            args: Tuple of the batch.

        Returns:
            Structure of tensors, the same on every worker.
        """
        (data,) = args
        self.marks = marks = self._new_marks()
        data = marks.begin_on(data)
        if strategy.num_replicas_in_sync == 1:
            logs = strategy.extended.call_for_each_replica(self._run_alone, args=(strategy, data))
            marks.end(step_batches.known_rows(data))
            return logs
        data, rows, may_be_empty = step_batches.as_replica_batches(strategy, data)
        data, rows, (per_replica, plan) = self._plan_and_compute(strategy, data, rows, may_be_empty)
        marks.after(per_replica)
        self._report_uncovered_randomness()
        summed = self._path.finish(plan.gradient_variables, per_replica, self._name)
        marks.after(summed)
        checks = []
        if strategy.extended.num_workers > 1:
            checks = contribution.check_rows(
                summed[-1][0], tf.reduce_sum(rows), replica_values.digest_of(data)
            )
        checks += [t for feature in strategy.extended.features for t in feature.before_commit(summed)]
        with tf.control_dependencies(checks):
            logs = self._apply(strategy, plan, summed)
        marks.end(rows)
        return logs

    def _new_marks(self) -> step_clock.StepMarks:
        # XLA cannot tell the time.
        if self._clock is None or (
            self.model.jit_compile and not self.model.distribute_strategy.extended.communicates
        ):
            return step_clock.StepMarks()
        return self._clock.new_step(self.model.steps_per_execution > 1 or self.model.run_eagerly)

    def _run_alone(self, strategy, data):
        with replica_state.entered(strategy.state_of_this_replica(None)):
            if strategy.extended.communicates:
                return xla.clustered(self.model, lambda: self.python_step(data))
            return self.python_step(data)

    def _plan_and_compute(
        self, strategy: tf.distribute.Strategy, data: Any, rows: tf.Tensor, may_be_empty: bool
    ) -> tuple[Any, tf.Tensor, tuple[list[Any], contribution.Plan]]:
        specs = tf.nest.map_structure(step_batches.spec_of_rows, data)

        def follow(verdict: Verdict) -> Verdict:
            analyzed_steps.report(self.model, self._method, verdict, strategy.num_replicas_in_sync)
            if verdict.applies_in_place and not self._in_place:
                self._apply_in_place(
                    "it uses updated variables, or an optimizer that is not the compiled optimizer, or one twice"
                )
            self._masked |= verdict.communicates or verdict.writes_variables
            self._verdicts[repr(specs)] = verdict
            return verdict

        known = self._verdicts.get(repr(specs))
        self._verdict = known or follow(analyzed_steps.verdict_of(strategy, self.model, self._method, specs))
        if not self._verdict.needs_whole_batch:
            try:
                return data, rows, self._compute(strategy, data, rows, may_be_empty)
            except call_sites.TraceMismatch:
                if self._in_place:  # The abandoned trace has already applied gradients.
                    raise NotImplementedError(
                        f"`{self._method}` of model `{self.model.name}` cannot be distributed, because "
                        f'{analyzed_steps.MISMATCH}. Decorate it with `@tfdist_ext.batch.reduction("global")`.'
                    ) from None
                self._verdict = follow(
                    self._verdict.on_whole_batch(analyzed_steps.MISMATCH, is_inconclusive=True)
                )
        data, rows = step_batches.all_on_the_first(strategy, data, rows, self._verdict.needs_static_shapes)
        return data, rows, self._compute(strategy, data, rows, may_be_empty=True)

    # --- compute ------------------------------------------------------------------------------------------------
    def _compute(self, strategy, data, rows, may_be_empty):
        while True:
            try:
                return self._compute_once(strategy, data, rows, may_be_empty)
            except replica_state.ForwardCollective:
                self._masked = True
            except MetricsWereMade:
                continue
            except NeedsInPlace as reason:
                self._apply_in_place(str(reason))

    def _apply_in_place(self, reason: str) -> None:
        self._masked = self._in_place = True
        logging.info("Gradients of model `%s` are applied in place because %s.", self.model.name, reason)

    def _compute_once(self, strategy, data, rows, may_be_empty):
        plans: dict = {}
        self._path = GradientPath(strategy.extended, self._optimizer)
        metrics = self.model.metrics
        digest = replica_values.digest_of(data)
        with watching_results(metrics), gathered_calls.intercepting(self.model, self._verdict):
            per_replica = strategy.extended.call_for_each_replica(
                lambda batch: self._compute_on_replica(strategy, batch, rows, digest, may_be_empty, plans),
                args=(data,),
            )
        if len(self.model.metrics) != len(metrics):
            raise MetricsWereMade()
        num_local = len(strategy.extended.worker_devices)
        values = [
            [tensor] if num_local == 1 else list(tensor.values)
            for tensor in (per_replica if isinstance(per_replica, (list, tuple)) else [per_replica])
        ]
        return values, plans[0]

    def _compute_on_replica(self, strategy, data, rows, digest, may_be_empty, plans):
        local = compat.local_replica(tf.distribute.get_replica_context())
        replica = strategy.state_of_this_replica(rows)
        is_first = step_batches.is_first_with_rows(rows, replica.index)
        if not may_be_empty:
            replica.has_rows = None

        num_metrics = len(self.model.metrics)

        def send(tensors: list[Any]) -> list[Any]:
            is_abandoned = len(self.model.metrics) != num_metrics  # See `MetricsWereMade`.
            return tensors if is_abandoned else self._path.start(plans[local].gradient_variables, tensors)

        def run(batch, guarded):
            if self._masked:
                return send(xla.clustered(self.model, lambda: trace(batch, guarded)))
            return send(
                xla.compiled(self.model, lambda: trace(batch, guarded or xla.is_requested(self.model)))
            )

        def trace(batch: Any, guarded: bool) -> list[Any]:
            replica.guarded = guarded
            replica.recorder, replica.weights = Recorder(self._optimizer, self._in_place), []
            replica.verdict, replica.num_applications = self._verdict, 0
            replica.is_whole = replica.has_whole_batch = self._verdict.needs_whole_batch
            replica.added = []
            scope = RecordingScope(replica.recorder, self._deferred_variables())
            with (
                replica_state.entered(replica),
                scope,
                call_sites.following(self._verdict),
                features.on_replica(strategy.extended.features),
            ):
                logs = self.python_step(batch)
            generators = random_ops.generators_of(self.model)
            tensors, plans[local] = contribution.pack(
                replica, is_first, replica.recorder, scope, logs, digest, generators
            )
            return tensors

        if not may_be_empty:
            return step_batches.listed(run(data, guarded=False))
        always_runs = self._masked or tf.executing_eagerly()
        if self._verdict.writes_tables:
            always_runs = step_batches.updates_tables(local, always_runs)
        if always_runs:
            batch = (
                data
                if self._verdict.needs_whole_batch
                else step_batches.rows_or_zeros(replica.has_rows, data)
            )
            return step_batches.listed(_mask_sparse(replica, run(batch, guarded=False)))
        has_rows, replica.has_rows = self._path.in_order(replica.has_rows), None
        try:
            with_rows = step_batches.in_this_name_scope(lambda: run(data, guarded=True))
            return step_batches.listed(
                tf.cond(
                    has_rows, with_rows, lambda: send(contribution.zeros_of(plans[local], replica.num_rows))
                )
            )
        except contribution.UnknownShape:
            raise replica_state.ForwardCollective() from None

    def _deferred_variables(self):
        optimizer = self._optimizer
        if optimizer is None:
            return ()
        return (*self.model.trainable_variables, *optimizer.variables)

    def _report_uncovered_randomness(self):
        if self._reported or tf.executing_eagerly():
            return
        self._reported = True
        random_ops.report_stateful(tf.compat.v1.get_default_graph(), self.model.name)

    # --- apply --------------------------------------------------------------------------------------------------
    def _apply(self, strategy, plan, summed):
        gradients = summed[: plan.num_gradients]
        updates = summed[plan.num_gradients : plan.num_gradients + len(plan.updates)]
        logs = summed[plan.num_gradients + len(plan.updates) : -1]

        def update(local):
            assignments = contribution.new_values(
                plan, [values[local] for values in updates], summed[-1][local][0]
            )
            if gradients:
                gradient_update.apply(
                    self._optimizer, [g[local] for g in gradients], plan.gradient_variables, plan.method
                )
            drawn = None
            if local == 0:
                updated = [pair for pair in assignments if isinstance(pair[0], keras.Variable)]
                with keras.StatelessScope(state_mapping=updated, initialize_variables=False):
                    drawn = contribution.resolve_logs(
                        plan, [values[0] for values in logs], lambda metric: metric.result()
                    )
            for variable, value in assignments:
                variable.assign(value)
            return drawn

        return strategy.extended.update_each_local_replica(update)[0]


class TrainStep(_Step):
    """`model.train_step` under a synchronous strategy."""

    _name = "gradients"
    _method = "train_step"

    def python_step(self, data):
        """The model's own `train_step`."""
        return compat.inlined(self.model.train_step)(data)

    @property
    def _optimizer(self):
        return self.model.optimizer


class TestStep(_Step):
    """`model.test_step` under a synchronous strategy."""

    __test__ = False  # Not a test class, whatever pytest thinks of its name.
    _name = "evaluation"
    _method = "test_step"

    def python_step(self, data):
        """The model's own `test_step`."""
        return compat.inlined(self.model.test_step)(data)


def _mask_sparse(replica, tensors):
    return [replica.mask(t) if isinstance(t, tf.IndexedSlices) else t for t in tensors]
