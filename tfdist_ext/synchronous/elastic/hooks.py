"""Connects Keras' loops to an elastic job."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.cluster import environment
from tfdist_ext.data.replicas import sharded_py_dataset
from tfdist_ext.elastic.active_group import CUSTOM_LOOP
from tfdist_ext.keras_seams import loops, row_states
from tfdist_ext.keras_seams.hooks import hooks_of_model
from tfdist_ext.synchronous import agreement
from tfdist_ext.synchronous.callback_writers import CallbackWriters
from tfdist_ext.synchronous.elastic.dataset import Pass, fingerprint_of, reject_input
from tfdist_ext.synchronous.elastic.job import Job
from tfdist_ext.synchronous.elastic.loop import Loop
from tfdist_ext.synchronous.elastic.state_transfer import variables_of
from tfdist_ext.synchronous.elastic.step_function import StepFunction
from tfdist_ext.synchronous.keras_loop import SynchronousHooks
from tfdist_ext.synchronous.steps.predict_step import PredictStep
from tfdist_ext.synchronous.steps.step import TestStep, TrainStep

_Function = Callable[..., Any]
_LOOPS = ("fit", "evaluate", "predict")


@functools.cache
def _install() -> None:
    for name in (*_LOOPS, "train_on_batch", "test_on_batch", "predict_on_batch"):
        compat.replace(compat.TensorFlowTrainer, name, _running)
    for name in ("on_train_begin", "on_test_begin", "on_predict_begin"):
        compat.replace(keras.callbacks.CallbackList, name, _beginning)


def _running(original: _Function) -> _Function:
    def run(self: keras.Model, *args: Any, **kwargs: Any) -> Any:
        hooks = hooks_of_model(self)
        if not isinstance(hooks, ElasticHooks):
            return original(self, *args, **kwargs)
        given = inspect.signature(original).bind_partial(self, *args, **kwargs).arguments
        if any(sharded_py_dataset.opts_in(given.get(name)) for name in ("x", "validation_data")):
            reject_input("`shard_across_workers`", "Remove it")
        is_validation = compat.is_validation(kwargs)
        return hooks.run(original.__name__, self, lambda: original(self, *args, **kwargs), is_validation)

    return run


def _beginning(original: _Function) -> _Function:
    def begin(self: keras.callbacks.CallbackList, logs: dict[str, Any] | None = None) -> None:
        hooks = loops.innermost()
        if isinstance(hooks, ElasticHooks) and hooks.loop is not None and not hooks.loop.has_begun:
            hooks.loop.begin(self, hooks.writers, lambda: original(self, logs))
        else:
            original(self, logs)

    return begin


class ElasticHooks(SynchronousHooks):
    """The hooks of workers that regroup in place.

    The loops of the program and their validation are distributed. Loops that callbacks start, and calls on a single
    batch, run on the calling worker alone, because a worker that catches up does not repeat them.

    Attributes:
        loop: The distributed loop that is running, or None.
    """

    def __init__(self, strategy: tf.distribute.Strategy, job: Job):
        super().__init__(strategy)
        _install()
        self.loop: Loop | None = None
        self._job = job
        self._kind = ""
        self._is_alone = False

    @property
    def process_group(self) -> None:
        """None: nothing may communicate outside of transactions."""

    @property
    def writers(self) -> CallbackWriters:
        """The callback outputs of the distributed loop."""
        return self._writers[0]

    def _finish_writing(self, writers: CallbackWriters) -> None:
        if self.loop is not None and self.loop.kind == "fit" and writers is self.writers:
            self._job.agree(writers.elect)

    def run(self, kind: str, model: keras.Model, call: Callable[[], Any], is_validation: bool) -> Any:
        """Runs a method of a model."""
        if kind == "train_on_batch":
            raise NotImplementedError(CUSTOM_LOOP)
        if self.loop is not None and kind == "fit":
            raise NotImplementedError(
                "Calling `fit` from a callback is unsupported when elastic workers regroup in place. Pass "
                "`Elastic(..., restart=True)`."
            )
        if self.loop is not None or kind not in _LOOPS:
            with compat.replaced(self, _kind=kind, _is_alone=not is_validation):
                return call()
        job, number = self._job, len(self._job.journal)
        if not any(model is known for known in job.models.values()):
            job.models[number] = model
        self.loop = loop = Loop(job, kind)
        loop.set_model(model)
        job.is_between_loops, self._kind = False, kind
        try:
            with agreement.seeding_shuffles(loop.next_shuffle_seed):
                result = loop.end(call())
            job.is_between_loops = True
            return result
        finally:
            if len(job.journal) == number:
                job.journal.append(None)
            loop.close()
            self.loop, self._kind = None, ""

    def open_context(self) -> tuple[int, bool]:
        """See `ElasticDataset`."""
        if self.loop is None:
            raise NotImplementedError(CUSTOM_LOOP)
        return int(self.loop.seed(1, self._kind == "fit").generate_state(1)[0]), self._kind != "predict"

    def build(self, model: keras.Model, iterator: Any, data_batch: Any) -> None:
        """See `KerasHooks`."""
        if iterator is not None and compat.Epochs(iterator).may_save_iterator:
            reject_input('input_position="iterator"', 'Use "replay"')
        super().build(model, iterator, data_batch)

    def synchronize_workers(self) -> None:
        """Does nothing; see `Loop.begin`."""

    def epoch_ends(self, model: keras.Model) -> None:
        """See `KerasHooks`."""
        self._clock.tell(model, ends_epoch=True)
        if self.loop is not None and self.loop.kind == "fit" and self.loop.model is model:
            self.loop.end_epoch()

    # The functions that Keras calls for each execution.

    def train_function(self, model: keras.Model) -> _Function:
        """See `KerasHooks`."""
        clock = None if environment.switches_diagnostics_off() else self._clock
        function = StepFunction(model, TrainStep(model, clock), None if clock is None else clock.note)
        attempt = functools.partial(self._attempt, function)
        timed = attempt if clock is None else clock.timed(attempt, model)

        def first_step(batches: Pass) -> Any:
            assert self.loop is not None
            self._compare_steps(model, function, batches, batches.fingerprint)
            identity = functools.partial(function.identity, batches.step_input)
            if not self._job.is_skipping:
                return self.loop.train(batches, identity, lambda: timed(batches))
            if not self._job.is_skipping_loop:
                identity()  # Traces before joining, while the others still train.
            logs = self.loop.train(batches, identity, lambda: timed(batches))
            if logs is not None and clock is not None:
                clock.count_from_optimizer(model)
            return logs

        def train(batches: Pass) -> Any:
            logs = _execute(model, batches, first_step, lambda _: self._job.run(lambda: timed(batches)))
            if self._job.is_leader:
                self.writers.lead()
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
                return function(batches.step_input, batches.with_workers(batch, session.group.workers))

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
        if not (was_compared or self._is_alone or self._job.is_skipping):
            job, batch, identity = self._job, fingerprint(), function.identity(batches.step_input)
            job.agree(
                lambda group: identity.compare(
                    group, job.has_joined, batch, lambda: variables_of(model).values()
                )
            )

    def _attempt(self, function: StepFunction, batches: Pass) -> Any:
        logs = function(batches.step_input, batches.take(self._job.session.group.workers))
        return {} if logs is None else logs

    def _transact(self, function: Callable[[], Any]) -> Any:
        if not self._is_alone:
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
