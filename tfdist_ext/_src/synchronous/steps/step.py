"""One step of a Keras model under a synchronous strategy: plan, capture on each replica, sum, and commit once.

Keras passes these objects to `strategy.run`, which calls their `run_distributed`.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.collectives.device_sums import Value
from tfdist_ext._src.data.replicas import replica_values
from tfdist_ext._src.step import packing, replica_state
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras import analyzed_steps, building, differences, known_code
from tfdist_ext._src.step.keras.draws import stateful
from tfdist_ext._src.step.plan import StepPlan, settle
from tfdist_ext._src.synchronous.gradients import update
from tfdist_ext._src.synchronous.pacing import pacing
from tfdist_ext._src.synchronous.steps import step_batches, step_clock, xla
from tfdist_ext._src.synchronous.steps.distributed_step import DistributedStep
from tfdist_ext._src.synchronous.steps.planner import Planner
from tfdist_ext._src.synchronous.steps.replica_run import ReplicaRun
from tfdist_ext._src.synchronous.steps.step_batches import ReplicaBatches


class Step(DistributedStep):
    """A step method of a model.

    Args:
        model: The model.
        clock: Times the steps, if given.

    Attributes:
        method: The name of the model's method.
        plan: The plan of the latest trace.
        planner: What finds the plan.
        marks: The times of the latest trace.
        commits_last: Whether all traces change state only after their last collective.
        graph: That of the latest trace, if each trace can repeat its batch with any shares.
    """

    method: str
    _collective: str

    def __init__(self, model: keras.Model, clock: step_clock.StepClock | None = None):
        self.model, self._clock = model, clock
        self.plan = StepPlan(f"`{self.method}` of model `{model.name}`")
        self.marks = step_clock.StepMarks()
        self.commits_last = self._takes_any_shares = True
        self.graph: tf.Graph | None = None
        self.planner = Planner(model, self.method)
        self._reported: Verdict | None = None

    def __call__(self, data: Any) -> Any:
        """Runs the model's own step."""
        return self.python_step(data)

    def python_step(self, data: Any) -> Any:
        """Runs the model's own step."""
        return compat.inlined(getattr(self.model, self.method))(data)

    @property
    def _optimizer(self) -> keras.Optimizer | None:
        return None

    def _logs_and_outputs(self, data: Any) -> tuple[Any, Any]:
        return self.python_step(data), ()

    def run_distributed(self, strategy: tf.distribute.Strategy, args: tuple[Any]) -> Any:
        """Runs the step on every local replica, and returns the logs of the global batch."""
        extended = strategy.extended
        self.marks = marks = self._new_marks(extended)
        data = marks.begin_on(args[0])
        if strategy.num_replicas_in_sync == 1:
            logs = extended.call_for_each_replica(self._run_alone, args=(strategy, data))
            marks.end(step_batches.known_rows(data))
            return logs
        with xla.in_step_of(self.model):
            return self._run_together(strategy, data)

    def _run_together(self, strategy: tf.distribute.Strategy, data: Any) -> Any:
        extended, marks = strategy.extended, self.marks
        pace = extended.pacing.of(self.method)
        began, data = (None, data) if pace.meter is None else pace.meter.begin_on(data)
        run = self._capture(strategy, step_batches.as_replica_batches(strategy, data))
        self._takes_any_shares &= pace.can_repeat and _why_even(run) is None
        self.graph = tf.compat.v1.get_default_graph() if self._takes_any_shares else None
        marks.after(run.values)
        sums = self._sum(run) if began is None else self._sum_with_times(run, pace, began)
        marks.after(sums)
        checks = []
        if extended.outlives_peers and not tf.executing_eagerly():
            # If a worker is lost, no update may be applied unless all of them can be.
            checks.append(_after_all(sums))
        if extended.num_workers > 1:
            digest = replica_values.digest_of(run.batch.data)
            with tf.device("/device:CPU:0"):  # Assertions read their conditions there.
                checks += packing.check_rows(sums[-1][0], tf.reduce_sum(run.batch.rows), digest)
        with tf.control_dependencies(checks):
            logs = self._commit(extended, run.packing, sums)
        marks.end(run.batch.rows)
        differences.report()
        return logs

    def _sum(self, run: ReplicaRun, *others: Sequence[Value]) -> list[list[Value]]:
        return run.path.finish(run.packing.variables, [*run.values, *others], self._collective)

    def _sum_with_times(self, run: ReplicaRun, pace: pacing.Pace, began: tf.Tensor) -> list[list[Value]]:
        assert pace.meter is not None
        compiles = xla.is_requested(self.model)
        describe = functools.partial(pace.report, compiles=compiles, why_even=_why_even(run))
        *sums, times = self._sum(run, pace.meter.report(began, run.batch.rows, run.values, describe))
        pace.meter.keep(times[0])
        return sums

    def _new_marks(self, extended: Any) -> step_clock.StepMarks:
        # XLA cannot tell the time, and TensorFlow refuses to with deterministic operations.
        is_compiled = self.model.jit_compile and not extended.communicates
        if self._clock is None or is_compiled or compat.is_op_determinism_enabled():
            return step_clock.StepMarks()
        return self._clock.new_step(self.model.steps_per_execution > 1 or self.model.run_eagerly)

    def _run_alone(self, strategy: tf.distribute.Strategy, data: Any) -> Any:
        with (
            replica_state.entered(strategy.state_of_this_replica(None)),
            strategy.extended.lookups.on_replica(),
            self._drawing_alone(data),
        ):
            if strategy.extended.communicates:
                return xla.clustered(self.model, lambda: self.python_step(data))
            return self.python_step(data)

    @functools.cached_property
    def _runs_user_code(self) -> bool:
        return known_code.runs_user_code(self.model, self.method)

    def _drawing_alone(self, data: Any) -> contextlib.AbstractContextManager[None]:
        if not self._runs_user_code:
            return contextlib.nullcontext()
        size = batches.static_num_rows(tf.nest.map_structure(tf.type_spec_from_value, data))
        step = stateful.StepStreams(self.model, self.method, size)
        return stateful.Streams(step, data, lambda: step_batches.known_rows(data)).on_whole_batch()

    def _predict_alone(self, data: Any) -> Any:
        with self._drawing_alone(data):
            return self.python_step(data)

    def _capture(self, strategy: tf.distribute.Strategy, batch: ReplicaBatches) -> ReplicaRun:
        gathered = functools.cache(functools.partial(step_batches.on_all_replicas, strategy, batch))

        def parts_under(plan: StepPlan) -> ReplicaBatches:
            verdict = plan.verdict
            if verdict.needs_whole_batch:
                return step_batches.counted_on_the_first(strategy, gathered(verdict.needs_static_shapes))
            if verdict.split:
                return gathered(verdict.needs_static_shapes)
            shares, pace = strategy.extended.pacing.base, strategy.extended.pacing.of(self.method)
            is_known = batch.size and all(shares.rows(batch.size)) and savable(strategy).elastic_job is None
            if batch.may_be_empty and is_known and not (verdict.takes_any_size and pace.is_followed):
                return step_batches.with_static_rows(strategy, batch, pace.shares)
            return batch

        return self.capture(strategy, batch, parts_under)

    def capture(
        self,
        strategy: tf.distribute.Strategy,
        batch: ReplicaBatches,
        parts_under: Callable[[StepPlan], ReplicaBatches],
    ) -> ReplicaRun:
        """Plans the step for a batch, and runs it on the local replicas with the parts for that plan."""

        def step(data: Any) -> tuple[Any, Any]:
            with self.planner.watching_path():
                return self._logs_and_outputs(data)

        def trace(plan: StepPlan) -> ReplicaRun:
            return ReplicaRun(self.model, step, self._optimizer, plan, parts_under(plan), streams)

        def capture(verdict: Verdict) -> ReplicaRun:
            strategy.extended.pacing.check(verdict)
            self.plan, run = settle(self.plan.following(verdict), trace)
            return run

        streams = stateful.StepStreams(self.model, self.method, batch.size)
        run = self.planner.run(batch, capture)
        self.commits_last &= not self.plan.has_early_effects
        if self.plan.verdict != self._reported:
            self._reported = self.plan.verdict
            analyzed_steps.report(self.model, self.method, self.plan.verdict, strategy.num_replicas_in_sync)
        return run

    def _commit(self, extended: Any, packed: packing.Packing, sums: Sequence[Sequence[Value]]) -> Any:
        """Applies the sums on every local device, and returns the logs."""

        def commit(local: int) -> Any:
            gradients, updates, logged, counts = packed.divide([copies[local] for copies in sums])
            if (call := packed.application) is not None:
                update.apply_if(counts[-1] == 0 if packed.is_conditional else None, call, gradients)

            def assign() -> Any:
                new_values = packing.new_values(packed.updates, updates, counts[0])
                logs = None if local else packed.logs.resolve(logged, new_values)
                for variable, value in new_values:
                    variable.assign(value)
                return logs

            return xla.compiled_commit(assign)

        return extended.update_each_local_replica(commit)[0]


class TrainStep(Step):
    """`model.train_step` under a synchronous strategy."""

    method, _collective = "train_step", "gradients"

    @property
    def _optimizer(self) -> keras.Optimizer | None:
        return self.model.optimizer


class TestStep(Step):
    """`model.test_step` under a synchronous strategy."""

    __test__ = False  # Not a test class, whatever pytest thinks of its name.
    method, _collective = "test_step", "evaluation"


class PredictStep(Step):
    """`model.predict_step` under a synchronous strategy. What layers assign is committed once, as in training."""

    method, _collective = "predict_step", "prediction"

    def _logs_and_outputs(self, data: Any) -> tuple[Any, Any]:
        return None, self.python_step(data)

    def run_distributed(self, strategy: tf.distribute.Strategy, args: tuple[Any]) -> Any:
        """Returns the outputs of the global batch on every worker, in the order of the input."""
        extended = strategy.extended
        if strategy.num_replicas_in_sync == 1:
            return extended.call_for_each_replica(self._predict_alone, args=args)
        batch = step_batches.as_replica_batches(strategy, args[0])
        building.build_layers(self.model, strategy, batch.specs)
        run = self._capture(strategy, batch)
        outputs = extended.gather_replicas(run.outputs)
        if run.packing.updates:
            self._commit(extended, run.packing, self._sum(run))
        return tf.nest.pack_sequence_as(run.structure, outputs)


def _why_even(run: ReplicaRun) -> str | None:
    is_static = run.plan.verdict.needs_static_shapes or not run.batch.may_be_empty
    return pacing.obstacle_in(run.plan.verdict, is_static and not tf.executing_eagerly())


def _after_all(sums: Sequence[Sequence[Value]]) -> tf.Operation:
    parts = [
        (one.values, one.indices) if isinstance(one, tf.IndexedSlices) else one
        for one in tf.nest.flatten(sums)
    ]
    return tf.group(*filter(tf.is_symbolic_tensor, tf.nest.flatten(parts)))
