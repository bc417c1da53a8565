"""One step of a pipelined model: run the schedule, sum over stages and copies, and update once."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat, events
from tfdist_ext._src.data.replicas import replica_values
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.step import missing_gradients, packing, weighting
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.capture import as_if_assigned
from tfdist_ext._src.step.contribution import Update
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras import optimizers
from tfdist_ext._src.step.rules import Rule
from tfdist_ext._src.synchronous.gradients import update as gradient_update
from tfdist_ext._src.synchronous.gradients.path import GradientPath
from tfdist_ext._src.synchronous.pipeline import loop, support, weights
from tfdist_ext._src.synchronous.pipeline.links import Links
from tfdist_ext._src.synchronous.pipeline.micro_batches import MicroBatches, Sums
from tfdist_ext._src.synchronous.pipeline.model import PipelineModel, build_for
from tfdist_ext._src.synchronous.pipeline.plan import Plan, plan_of
from tfdist_ext._src.synchronous.steps import step_batches, step_clock
from tfdist_ext._src.synchronous.steps.distributed_step import DistributedStep


class PipelineStep(DistributedStep):
    """A step of `fit`, `evaluate` or `predict` under a pipeline layout.

    Args:
        model: The model.
        method: The name of the Keras step that this replaces.
        clock: Times the steps, if given.
    """

    def __init__(self, model: PipelineModel, method: str, clock: step_clock.StepClock | None = None):
        support.check_model(model)
        self.model, self._method, self._clock = model, method, clock
        self._extended = model.distribute_strategy.extended
        self._stages, self._copies = self._extended.groups.stages, self._extended.groups.data
        self._stage, self._links = self._stages.group.rank, Links(self._stages)
        self._verdicts: dict[str, Verdict] = {}
        self._plans: dict[str, Plan] = {}
        self._num_timed = 0
        self.marks = step_clock.StepMarks()

    def run_distributed(self, strategy: tf.distribute.Strategy, args: tuple[Any]) -> Any:
        """Returns the logs or the predictions of the global batch, on every worker."""
        model = self.model
        if self._clock is not None:
            self.marks = self._clock.new_step(model.steps_per_execution > 1 or model.run_eagerly)
        data, rows, *_ = step_batches.as_replica_batches(strategy, self.marks.begin_on(args[0]))
        batch, plan = self._prepare(data, rows)
        variables = [v for v in plan.trained if weights.owner_of(v) in (None, self._stage)]
        state = self._extended.call_for_each_replica(lambda: self._run_schedule(batch, plan, variables))
        assigned, sums = self._sum_over_stages(plan, variables, state)
        if self._copies is not None:
            sums = self._sum_over_copies(sums, variables, batch, rows, replica_values.digest_of(data))
        gradients, (*updates, loss) = sums[: len(variables)], sums[len(variables) :]
        num_rows = tf.reduce_sum(rows)
        if not batch.predicts:
            tracker = compat.loss_tracker_of(model)
            count = tf.cast(num_rows, tracker.dtype)
            assigned += [Update(variable, Rule.SUM_OF_CHANGES) for variable in (tracker.total, tracker.count)]
            updates += [tf.cast(loss, count.dtype) * count, count]

        def update(_: int) -> Any:
            if batch.trains:
                self._apply(plan, dict(zip(map(id, variables), gradients, strict=True)))
            with weights.of_stage(model, self._stage):
                values = packing.new_values(assigned, updates, num_rows)
                with as_if_assigned(values):
                    logs = None if batch.predicts else model.get_metrics_result()
                for variable, value in values:
                    variable.assign(value)
            return logs

        with tf.control_dependencies([loss]):
            (logs,) = self._extended.update_each_local_replica(update)
        self.marks.end(rows)
        if not batch.predicts:
            return logs
        boundary = plan.stages[-1].outputs
        outputs = self._links.from_last(state.predictions, batches.with_unknown_rows(boundary.specs))
        return boundary.pack(self._extended.gather_replicas([[output] for output in outputs]))

    def _prepare(self, data: Any, rows: tf.Tensor) -> tuple[MicroBatches, Plan]:
        model, specs = self.model, tf.nest.map_structure(step_batches.spec_of_rows, data)
        if repr(specs) not in self._verdicts:
            with tf.init_scope():
                build_for(model, keras.utils.unpack_x_y_sample_weight(specs)[0])
            support.check_model(model)
            self._verdicts[repr(specs)] = support.verdict_of(model, self._method, specs)
        own = compat.select_replica(0, data)
        batch = MicroBatches(model, self._method, self._verdicts[repr(specs)], own, rows)
        if batch.limit * self._extended.num_workers > 1:
            support.check_micro_batches(model, trains=batch.trains)
        shapes = [leaf.shape for leaf in tf.nest.flatten(own) if leaf is not None]
        key = repr((specs, shapes, list(map(id, model.trainable_weights))))
        if key not in self._plans:
            self._plans[key] = self._extended.call_for_each_replica(lambda: plan_of(batch))
        return batch, self._plans[key]

    def _run_schedule(self, batch: MicroBatches, plan: Plan, variables: list[keras.Variable]) -> loop.State:
        """Returns the state after all passes, with the loss divided as in the global batch and regularized."""
        model, own = self.model, plan.stages[self._stage]
        scale = optimizers.loss_scale_of(model.optimizer) if batch.trains else None
        scale = 1.0 if scale is None else scale
        penalized = [
            w for w in model.trainable_weights if w.regularizer and (weights.owner_of(w) or 0) == self._stage
        ]
        arguments, divisors = (
            (batch, self._stage, own, self._links),
            tf.zeros(own.sums.counts.shape, tf.float64),
        )
        with weights.of_stage(model, self._stage):
            if plan.counts_first:
                divisors = self._global_counts(loop.StageLoop(*arguments).run(divisors))
            state = loop.StageLoop(*arguments, variables if batch.trains else None, scale).run(divisors)
            if self._clock is not None:
                self._stages.call(self._emit_spans, [batch.count], [batch.count])
            loss, gradients = state.sums.loss, state.gradients
            if plan.stages[-1].sums.counts.shape[0] and not plan.counts_first:
                factor = tf.reduce_sum(tf.math.divide_no_nan(state.divisors, self._global_counts(state)))
                (factor,) = self._stages.sum([factor], "pipeline/denominator")
                loss, *gradients = (weighting.times(value, factor) for value in (loss, *gradients))
            if penalized and not batch.predicts:
                with tf.GradientTape() as tape, tf.control_dependencies([state.token]):
                    penalty = (
                        support.total([w.regularizer(w) for w in penalized]) / self._extended.num_workers
                    )
                    scaled = penalty * keras.ops.convert_to_tensor(scale, penalty.dtype.name)
                own_parts = loop.own_gradients(variables, tape.gradient(scaled, variables))
                loss, gradients = loss + penalty, list(map(loop.add, gradients, own_parts))
        return state.replace(sums=Sums(loss, *state.sums[1:]), gradients=gradients)

    def _global_counts(self, state: loop.State) -> tf.Tensor:
        counts = state.sums.counts
        return (
            self._copies.sum([counts], "pipeline/counts")[0] if self._copies and counts.shape[0] else counts
        )

    def _sum_over_stages(
        self, plan: Plan, variables: Sequence[keras.Variable], state: loop.State
    ) -> tuple[list[Update], list[tf.Tensor]]:
        """Returns the variables that this worker assigns, and one list of its gradients, their updates and the loss."""
        assigned, sums = [], list(state.gradients)
        for stage, other in enumerate(plan.stages):
            for position, (pair, spec) in enumerate(zip(other.assigned, other.sums.updates, strict=True)):
                if weights.owner_of(pair[0]) in (None, self._stage):
                    assigned.append(pair)
                    is_own = stage == self._stage
                    sums.append(state.sums.updates[position] if is_own else tf.zeros(spec.shape, spec.dtype))
        sums.append(state.sums.loss)
        held = [*variables, *(variable for variable, _ in assigned)]
        shared = [*(i for i, variable in enumerate(held) if weights.owner_of(variable) is None), -1]
        # Otherwise the sum over copies counts the step.
        counts_step = self._method == "train_step" and not (self._copies and variables)
        totals = self._stages.sum([sums[i] for i in shared], "pipeline/shared", counts_step)
        for position, total in zip(shared, totals, strict=True):
            sums[position] = total
        return assigned, sums

    def _sum_over_copies(
        self,
        sums: list[tf.Tensor],
        variables: list[keras.Variable],
        batch: MicroBatches,
        rows: tf.Tensor,
        digest: tf.Tensor,
    ) -> list[tf.Tensor]:
        optimizer = self.model.optimizer if batch.trains else None
        counted = tf.cast(tf.stack([batch.num_rows, digest, tf.ones_like(digest)]), tf.float64)
        *totals, (counted,) = GradientPath(self._extended, optimizer).finish(
            variables, [[value] for value in (*sums, counted)], self._method
        )
        with tf.control_dependencies(packing.check_rows(counted, tf.reduce_sum(rows), digest)):
            return [tf.identity(total) for (total,) in totals]

    def _apply(self, plan: Plan, own: dict[int, tf.Tensor]) -> None:
        if not plan.trained:
            warnings.warn("The model does not have any trainable weights.", stacklevel=1)
            return
        optimizer, trained = self.model.optimizer, set(map(id, plan.trained))
        missing_gradients.warn_once(
            optimizer, [v for v in self.model.trainable_weights if id(v) not in trained]
        )
        gradients = [
            own[id(v)] if id(v) in own else tf.zeros(storage_of(v).local_part.shape, v.dtype)
            for v in plan.trained
        ]
        gradient_update.apply(optimizer, gradients, plan.trained, "apply_gradients")

    def _emit_spans(self, count: np.ndarray) -> list[np.ndarray]:
        self._num_timed += 1
        events.emit(
            "pipeline_timed", task=self._extended.task_name, step=self._num_timed, stage=self._stage,
            num_stages=self._stages.num_workers, num_micro_batches=int(count), schedule=self.model.schedule,
            spans=self._links.spans,
        )  # fmt: skip
        return [count]
