"""Connects Keras' loops to an elastic job."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.collectives.elastic.active_group import CUSTOM_LOOP
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.data.replicas import sharded_py_dataset
from tfdist_ext._src.step.inputs.shares import Shares
from tfdist_ext._src.step.keras import row_states
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.epochs import Epochs
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.step.loop.participant import Participant
from tfdist_ext._src.synchronous.callback_writers import CallbackWriters
from tfdist_ext._src.synchronous.elastic.dataset import Pass, fingerprint_of, reject_input
from tfdist_ext._src.synchronous.elastic.job import Job
from tfdist_ext._src.synchronous.elastic.membership import ElasticWriters, Membership
from tfdist_ext._src.synchronous.elastic.state_transfer import variables_of
from tfdist_ext._src.synchronous.elastic.step_function import StepFunction
from tfdist_ext._src.synchronous.elastic.step_identity import compare_files
from tfdist_ext._src.synchronous.keras_loop import SynchronousHooks
from tfdist_ext._src.synchronous.steps.step import PredictStep, TestStep, TrainStep

_Function = Callable[..., Any]


class ElasticHooks(SynchronousHooks):
    """The hooks of workers that regroup in place.

    The loops of the program and their validation are distributed. Loops that callbacks start, and calls on a single
    batch, run on the calling worker alone, because a worker that catches up does not repeat them.
    """

    def __init__(self, strategy: tf.distribute.Strategy, job: Job):
        super().__init__(strategy)
        self._job = job

    @property
    def process_group(self) -> None:
        """None: nothing may communicate outside of transactions."""

    def participants(self, loop: Loop) -> list[Participant]:
        """See `KerasHooks`."""
        if any(sharded_py_dataset.opts_in(loop.arguments.get(name)) for name in ("x", "validation_data")):
            reject_input("`shard_across_workers`", "Remove it")
        if loop.kind == "train_on_batch":
            raise NotImplementedError(CUSTOM_LOOP)
        is_nested = self._membership() is not None
        if is_nested and loop.kind == "fit":
            raise NotImplementedError(
                "Calling `fit` from a callback is unsupported when elastic workers regroup in place. Pass "
                "`Elastic(..., restart=True)`."
            )
        if is_nested or loop.kind.endswith("_on_batch"):
            return super().participants(loop)
        return [*super().participants(loop), Membership(loop, self._job)]

    def _output(self, loop: Loop) -> CallbackWriters:
        return ElasticWriters(loop, self._job)

    def _membership(self) -> Membership | None:
        """Returns the participant of the distributed loop that is running, or None."""
        return next(filter(None, (loop.find(Membership) for loop in loops.running(self.strategy))), None)

    @property
    def _kind(self) -> str:
        return next((loop.kind for loop in loops.running(self.strategy)), "")

    @property
    def is_alone(self) -> bool:
        """See `SynchronousHooks`."""
        loop = next(loops.running(self.strategy), None)
        return loop is not None and not loop.is_validation and loop.find(Membership) is None

    def open_context(self) -> tuple[int, bool]:
        """See `ElasticDataset`."""
        if (membership := self._membership()) is None:
            raise NotImplementedError(CUSTOM_LOOP)
        return int(membership.seed(1, self._kind == "fit").generate_state(1)[0]), self._kind != "predict"

    def build(self, model: keras.Model, iterator: Epochs | None, data_batch: Any) -> None:
        """See `KerasHooks`."""
        if iterator is not None and iterator.may_save_iterator:
            reject_input('input_position="iterator"', 'Use "replay"')
        super().build(model, iterator, data_batch)

    # The functions that Keras calls for each execution.

    def train_function(self, model: keras.Model) -> _Function:
        """See `KerasHooks`."""
        clock = None if environment.switches_diagnostics_off() else self._clock
        function = StepFunction(model, TrainStep(model, clock), None if clock is None else clock.note)
        attempt = functools.partial(self._attempt, function)
        timed = attempt if clock is None else clock.timed(attempt, model)

        def first_step(membership: Membership, batches: Pass) -> Any:
            self._compare_steps(model, function, batches, batches.fingerprint)
            identity = functools.partial(function.identity, batches.step_input)
            is_skipping = self._job.is_skipping
            if is_skipping and not self._job.is_skipping_loop:
                identity()  # Traces before joining, while the others still train.
            logs = membership.train(batches, identity, lambda: timed(batches))
            if is_skipping and logs is not None and clock is not None:
                clock.count_from_optimizer(model)
            return logs

        def train(batches: Pass) -> Any:
            if (membership := self._membership()) is None:
                raise NotImplementedError(CUSTOM_LOOP)
            first = functools.partial(first_step, membership)
            logs = _execute(model, batches, first, lambda _: self._job.run(lambda: timed(batches)))
            if self._job.is_leader:
                membership.writers.lead()
            return logs

        return train

    def test_function(self, model: keras.Model) -> _Function:
        """See `KerasHooks`."""
        function, whole = StepFunction(model, TestStep(model)), super().test_function(model)

        def step(batches: Pass) -> Any:
            self._compare_steps(model, function, batches, batches.fingerprint)
            return self._transact(lambda: self._attempt(function, batches))

        def test(batches: Any) -> Any:
            if isinstance(batches, Pass):
                return _execute(model, batches, step, step)
            with self._job.session.alone():
                return whole(batches)

        return test

    def predict_function(self, model: keras.Model) -> _Function:
        """See `KerasHooks`."""
        row_states.check(model, self.strategy)
        function, whole = StepFunction(model, PredictStep(model)), super().predict_function(model)
        session = self._job.session

        def predict_one(batches: Pass, batch: Any) -> Any:
            def attempt() -> Any:
                return function(
                    batches.step_input, batches.with_shares(batch, self._shares(PredictStep.method))
                )

            self._compare_steps(model, function, batches, lambda: fingerprint_of(batch))
            if (outputs := self._transact(attempt)) is not None:
                return outputs
            logging.log_first_n(
                logging.WARNING,
                "%s repeats a `predict` that the other workers have finished, without their weights. Its result on "
                "this worker differs from theirs; use it only where `strategy.is_leader` is true.",
                *(1, self._job.task_name),
            )
            with session.alone():
                return attempt()

        def predict(data: list[Any]) -> Any:
            if self._kind != "predict":
                with session.alone():
                    return whole(data)
            outputs = [predict_one(*pair) for pair in data]
            return keras.tree.map_structure(lambda *parts: tf.concat(parts, axis=0), *outputs)

        return predict

    def _compare_steps(
        self, model: keras.Model, function: StepFunction, batches: Pass, fingerprint: Callable[[], str]
    ) -> None:
        """Compares the members before the first step of a pass."""
        was_compared, batches.is_compared = batches.is_compared, True
        if not (was_compared or self.is_alone or self._job.is_skipping):
            job, batch, identity = self._job, fingerprint(), function.identity(batches.step_input)
            files = batches.sample_files()

            def compare(group: ProcessGroup) -> None:
                compare_files(group, job.has_joined, files)
                identity.compare(group, job, batch, lambda: variables_of(model).values())

            job.agree(compare)

    def _attempt(self, function: StepFunction, batches: Pass) -> Any:
        logs = function(batches.step_input, batches.take(self._shares(function.method)))
        return {} if logs is None else logs

    def _shares(self, method: str) -> Shares:
        """Returns the division of a step in the open transaction."""
        group, pacing = self._job.session.group, self.strategy.extended.pacing
        if self.is_alone or len(group.workers) == 1:  # The others must not notice what one worker does alone.
            return pacing.among(group.workers)
        if group.members is not None:
            pacing.enter(group.members, group.workers)
        if method == PredictStep.method:  # It is not measured.
            return pacing.latest
        return pacing.of(method).shares

    def _transact(self, function: Callable[[], Any]) -> Any:
        if not self.is_alone:
            return self._job.run(function)
        with self._job.session.alone():
            return function()


def _execute(model: keras.Model, batches: Pass, first_step: _Function, later_step: _Function) -> Any:
    """Runs the steps of one execution. A step returns its logs, or None if this worker skips it."""
    logs = None
    for index in range(model.steps_per_execution):
        try:
            result = (later_step if index else first_step)(batches)
            batches.skip() if result is None else batches.advance()
        except StopIteration:
            if not index:
                raise
            break
        logs = result
    return {} if logs is None else logs
