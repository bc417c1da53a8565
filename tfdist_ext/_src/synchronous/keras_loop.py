"""What do `fit`, `evaluate` and `predict` do under a synchronous strategy?"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import batch_spec_of
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.data.replicas import sharding_policy
from tfdist_ext._src.step.capture import Application
from tfdist_ext._src.step.keras import (
    batch_statistics,
    batching,
    building,
    difference_causes,
    differences,
    float16_sums,
    fused_updates,
    patches,
    row_states,
    trainer,
)
from tfdist_ext._src.step.keras.draws import counters
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.epochs import Epochs, Execution, ReadingParticipant
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.step.loop.participant import Participant
from tfdist_ext._src.synchronous import (
    adapting,
    agreement,
    custom_loops,
    local_devices,
    process_groups,
    same_input,
    saving,
    sharded_optimizer,
)
from tfdist_ext._src.synchronous.callback_writers import CallbackWriters
from tfdist_ext._src.synchronous.consistency.local_replicas import LocalReplicas
from tfdist_ext._src.synchronous.consistency.participant import Consistency
from tfdist_ext._src.synchronous.gradients import applying
from tfdist_ext._src.synchronous.inference import function as inference
from tfdist_ext._src.synchronous.metric_variable import MetricVariable
from tfdist_ext._src.synchronous.pacing.pacing import Pace
from tfdist_ext._src.synchronous.pipeline import support as pipeline
from tfdist_ext._src.synchronous.pipeline.step import PipelineStep
from tfdist_ext._src.synchronous.progress import LeaderProgress
from tfdist_ext._src.synchronous.replica_reader import ReplicaReader, batch_size_of, warn_of_long_epochs
from tfdist_ext._src.synchronous.residuals import AppliedResiduals
from tfdist_ext._src.synchronous.steps import abandoned_steps, first_batches, xla
from tfdist_ext._src.synchronous.steps.step import PredictStep, Step, TestStep, TrainStep
from tfdist_ext._src.synchronous.steps.step_clock import StepClock, StepTimes
from tfdist_ext._src.synchronous.tables import plain_tables
from tfdist_ext._src.synchronous.tensor_parallel import variable as tensor_parallel

# By the name of a loop, without "_on_batch".
_METHODS = {
    **dict.fromkeys(("fit", "train"), TrainStep.method),
    **dict.fromkeys(("evaluate", "test"), TestStep.method),
    "predict": PredictStep.method,
}


@functools.cache
def install() -> None:
    """Replaces the functions of Keras that must know of replicas; once in a process."""
    compat.shorten_tracebacks()
    patches.install()
    xla.install()
    compat.keep_losses_of_replicas_apart()
    saving.install()
    sharded_optimizer.install()
    compat.replace(keras.layers.Embedding, "call", plain_tables.look_up, layer=1)
    agreement.install()
    adapting.install()
    trainer.join_every_loop(_warn_of_lone_model)


class SynchronousHooks:
    """Hooks of a synchronous strategy; see `KerasHooks`.

    Args:
        strategy: The strategy.
    """

    takes_data_of_no_strategy = False

    def __init__(self, strategy):
        self.strategy = strategy

    @functools.cached_property
    def _clock(self) -> StepClock:
        return StepClock(self.strategy.extended)

    @property
    def _is_pipelined(self) -> bool:
        return self.strategy.extended.groups.layout.pipeline > 1

    @property
    def is_alone(self) -> bool:
        """Whether the innermost loop runs without the other workers."""
        return False

    @property
    def process_group(self):
        """See `KerasHooks`."""
        return self.strategy.process_group

    # --- what Keras calls for each step ------------------------------------------------------------------------------
    def train_function(self, model):
        """See `KerasHooks`."""
        self._synchronize_first_batch()
        difference_causes.note_lazy_tables(model)
        if self.strategy.num_replicas_in_sync > 1 or self._is_pipelined:
            float16_sums.mark(model)
            difference_causes.note_loss_scaling(model.optimizer, difference_causes.compute_dtypes(model))
        if self.strategy.extended.num_workers > 1:
            difference_causes.note_transfer(self.strategy)
        clock = None if environment.switches_diagnostics_off() else self._clock
        step = PipelineStep(model, "train_step", clock) if self._is_pipelined else TrainStep(model, clock)
        timing = () if clock is None else (lambda: step.marks.fetched, clock.note)
        function = abandoned_steps.reporting(step, _function_of_steps(model, step, *timing))
        return function if clock is None else clock.timed(function, model)

    def test_function(self, model):
        """See `KerasHooks`."""
        self._synchronize_first_batch()
        step = PipelineStep(model, "test_step") if self._is_pipelined else TestStep(model)
        return _with_rounds(step, _function_of_steps(model, step))

    def predict_function(self, model):
        """See `KerasHooks`."""
        row_states.check(model, self.strategy)
        self._synchronize_first_batch()
        step: Any = PipelineStep(model, "predict_step") if self._is_pipelined else PredictStep(model)
        predict_one = compat.without_optionals(model, lambda data: self.strategy.run(step, args=(data,)))

        @tf.autograph.experimental.do_not_convert
        def predict_batches(data):
            outputs = [predict_one(batch) for batch in data]
            if len(outputs) == 1:
                return outputs[0]
            return keras.tree.map_structure(lambda *parts: tf.concat(parts, axis=0), *outputs)

        function = (
            predict_batches if model.run_eagerly else tf.function(predict_batches, reduce_retracing=True)
        )
        function = _failing_quietly(model, function)
        if _is_checked(step):
            function = first_batches.offering_first(step.planner, function)
        return _with_rounds(step, same_input.checking(self.strategy.extended.groups, function))

    # --- before the first step -------------------------------------------------------------------------------------
    def build(self, model, iterator, data_batch) -> None:
        """See `KerasHooks`."""
        row_states.check(model, self.strategy)
        if iterator is not None:
            # Keras would draw a batch here; a dataset that reshuffles would then start one epoch late.
            data_batch = batch_spec_of(iterator.dataset)
            batching.check_batched(model, data_batch)
            warn_of_long_epochs(iterator)
        if self._is_pipelined:
            pipeline.build(model, data_batch)
        else:
            building.build(model, self.strategy, data_batch)
            loop = loops.current()
            if iterator is not None and loop and loop.kind == "fit" and (size := batch_size_of(iterator)):
                batch_statistics.warn_of_few_examples(model, size)
        compat.allow_unfreezing(model)
        tensor_parallel.check_model(model, self.strategy.extended.groups.layout)

    def check_compiled(self, model) -> None:
        """See `KerasHooks`."""
        counters.forget(model)
        saving.stage_hub_savers()  # KerasHub may have been imported after the strategy was created.
        fused_updates.resolve_auto(model, environment.prefers_xla())

    def participants(self, loop: Loop) -> list[Participant]:
        """See `KerasHooks`."""
        found = [
            *self.timers(loop.model),
            _OnReplicas(loop),
            self._output(loop),
            differences.Reporter(loop.model),
            counters.SeedFollower(loop.model),
        ]
        if not loop.is_validation:
            found.append(LeaderProgress(loop, lambda: self.strategy.is_leader))
        if local_devices.num_gpus_among(self.strategy.extended.worker_devices) > 1:
            found.append(LocalReplicas(loop.model))
        if (group := self.process_group) is not None:
            found.append(Consistency(loop, group))
        if self.strategy.extended.compressed_sums is not None:
            found.append(AppliedResiduals(loop))
        return found

    def timers(self, model: keras.Model) -> list[Participant]:
        """See `KerasHooks`."""
        return [StepTimes(self._clock, model)]

    def _output(self, loop: Loop) -> CallbackWriters:
        return CallbackWriters(loop, self.strategy.is_leader, self.process_group)

    def _synchronize_first_batch(self) -> None:
        """Covers `train_on_batch` and similar methods, which have no callbacks."""
        loop = next(loops.running(self.strategy), None)
        if loop is not None and loop.kind.endswith("_on_batch") and (consistency := loop.find(Consistency)):
            consistency.synchronize()

    # --- gradients that a program applies ----------------------------------------------------------------------------
    def is_outside_of_replicas(self) -> bool:
        """See `KerasHooks`."""
        return tf.distribute.in_cross_replica_context() and not compat.in_replica_update_context()

    def apply(self, optimizer, gradients, variables, method: str) -> None:
        """See `KerasHooks`."""
        applying.apply_everywhere(self.strategy, Application.of(optimizer, gradients, variables, method))

    def apply_in_replica(self, replica, application) -> None:
        """See `KerasHooks`."""
        custom_loops.check_application(replica, application)
        applying.apply_in_place(replica, applying.weighted(replica, application))

    def stream_of_replica(self, local_replica: int) -> int:
        """See `KerasHooks`."""
        return self.strategy.extended.replica_id_of(local_replica)


def _is_checked(step: Any) -> bool:
    return isinstance(step, Step) and step.planner.needs_examples


def _with_rounds(step: Any, per_batch: Callable[..., Any]) -> Callable[..., Any]:
    is_supported = inference.is_supported(step.model.distribute_strategy)
    return inference.InferenceFunction(step, per_batch) if is_supported else per_batch


def _function_of_steps(model: keras.Model, step: Any, *arguments: Any) -> Callable[..., Any]:
    def create() -> Callable[..., Any]:
        communicates = model.distribute_strategy.extended.communicates
        with compat.hiding_jit_compile(model) if communicates else contextlib.nullcontext():
            function = _failing_quietly(model, compat.function_of_steps(model, step, *arguments))
        return function if communicates else xla.on_the_only_device(model, function)

    return first_batches.FirstBatches(model, step.planner, create) if _is_checked(step) else create()


def _failing_quietly(model: keras.Model, function: Callable[..., Any]) -> Callable[..., Any]:
    world = model.distribute_strategy.extended.groups.world
    return function if world is None or model.run_eagerly else world.failing_quietly(function)


def _warn_of_lone_model(loop: Loop) -> tuple[()]:
    if loop.strategy is None and process_groups.is_in_a_group():
        logging.log_first_n(
            logging.WARNING,
            "Model `%s` belongs to no strategy: each worker runs it alone, on all of the data. Build it inside `with "
            "strategy.scope():` if it should be distributed.",
            1,
            loop.model.name,
        )
    return ()


class _OnReplicas(ReadingParticipant):
    """Sets up a synchronous strategy for a loop."""

    def __init__(self, loop: Loop):
        self._loop = loop
        self._strategy: Any = loop.strategy

    @property
    def _pace(self) -> Pace:
        return self._strategy.extended.pacing.of(_METHODS[self._loop.kind.removesuffix("_on_batch")])

    def new_reader(self) -> ReplicaReader:
        # `fit` sets up its callbacks after its training data, and before its validation data.
        trains = self._loop.kind == "fit" and self._loop.callbacks is None
        return ReplicaReader(
            self._strategy, trains=trains, slices_arrays=not trains and inference.is_supported(self._strategy)
        )

    def merge(self, epochs: Epochs, executions: Iterator[Execution]) -> Iterator[Execution]:
        if self._loop.kind in ("evaluate", "predict") and inference.is_supported(self._strategy):
            executions = inference.merged(self._loop, epochs, executions)
        if epochs.shares is None or self._strategy.keras_hooks.is_alone:
            return executions
        return self._pace.following(epochs.shares, executions)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        order = sharding_policy.keeping_order(self._loop.kind == "predict")
        with (
            self._strategy.translating_failures(),
            _whole_metrics(self._loop.model),
            order,
            self._pace.in_loop(),
        ):
            yield
        if self._loop.kind == "predict" and self._strategy.elastic_job is None:
            same_input.check_end(self._strategy.extended.groups)


@contextlib.contextmanager
def _whole_metrics(model):
    """Has metrics to which a custom loop adds hold the whole value while Keras' own loops run."""
    values = [variable.value for variable in model.metrics_variables]
    shared = [value for value in values if isinstance(value, MetricVariable) and value.holds_parts]
    for variable in shared:
        variable.become_whole()
    try:
        yield
    finally:
        # The loop's traced function goes on adding to parts.
        for variable in shared:
            variable.become_parts()
