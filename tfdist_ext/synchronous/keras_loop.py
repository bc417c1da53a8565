"""What do `fit`, `evaluate` and `predict` do under a synchronous strategy?"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext import compat, errors, events
from tfdist_ext.cluster import environment
from tfdist_ext.contracts import position_of
from tfdist_ext.data.replicas import sharded_py_dataset, sharding_policy
from tfdist_ext.data.replicas.distributed_dataset import DistributedDataset
from tfdist_ext.keras_seams import batching, building, loops, patches, row_states
from tfdist_ext.synchronous import agreement, process_groups, saving, sharded_optimizer
from tfdist_ext.synchronous.callback_writers import CallbackWriters
from tfdist_ext.synchronous.consistency import checks
from tfdist_ext.synchronous.metric_variable import MetricVariable
from tfdist_ext.synchronous.pipeline import support as pipeline
from tfdist_ext.synchronous.pipeline.step import PipelineStep
from tfdist_ext.synchronous.steps import applying, xla
from tfdist_ext.synchronous.steps.predict_step import PredictStep
from tfdist_ext.synchronous.steps.step import TestStep, TrainStep
from tfdist_ext.synchronous.steps.step_clock import StepClock
from tfdist_ext.synchronous.tables import lookups
from tfdist_ext.synchronous.tensor_parallel import variable as tensor_parallel

# How many times the data an epoch may cover before somebody should hear of it.
_LONG_EPOCH = 1.5


@functools.cache
def install() -> None:
    """Replaces the functions of Keras that must know of replicas; once in a process."""
    patches.install()
    xla.install()
    compat.keep_losses_of_replicas_apart()
    for name in ("on_train_begin", "on_test_begin", "on_predict_begin"):
        compat.replace(keras.callbacks.CallbackList, name, _synchronizing)
    compat.replace(compat.KerasEpochIterator, "_enumerate_iterator", _reading_whole_epochs)
    compat.replace(compat.KerasEpochIterator, "__init__", _distributing_input)
    saving.install()
    sharded_optimizer.install()
    compat.replace(keras.layers.Embedding, "call", lookups.look_up)
    agreement.install()
    patches.check_lone_models(_warn_of_lone_model)


class SynchronousHooks:
    """Hooks of a synchronous strategy; see `KerasHooks`.

    Args:
        strategy: The strategy.
    """

    takes_data_of_no_strategy = False

    def __init__(self, strategy):
        self.strategy = strategy
        self._loops: list[tuple[str, keras.Model]] = []
        self._writers: list[CallbackWriters] = []

    @functools.cached_property
    def _clock(self) -> StepClock:
        return StepClock(self.strategy.extended)

    @property
    def _is_pipelined(self) -> bool:
        return self.strategy.extended.groups.layout.pipeline > 1

    @property
    def process_group(self):
        """See `KerasHooks`."""
        return self.strategy.process_group

    # --- what Keras calls for each step ------------------------------------------------------------------------------
    def train_function(self, model):
        """See `KerasHooks`."""
        self._synchronize_first_batch()
        clock = None if environment.switches_diagnostics_off() else self._clock
        step = PipelineStep(model, "train_step", clock) if self._is_pipelined else TrainStep(model, clock)
        if clock is None:
            return _function_of_steps(model, step)
        function = _function_of_steps(model, step, lambda: step.marks.fetched, self._clock.note)
        return self._clock.timed(function, model)

    def test_function(self, model):
        """See `KerasHooks`."""
        self._synchronize_first_batch()
        step = PipelineStep(model, "test_step") if self._is_pipelined else TestStep(model)
        return _function_of_steps(model, step)

    def predict_function(self, model):
        """See `KerasHooks`."""
        row_states.check(model, self.strategy)
        self._synchronize_first_batch()
        step = PipelineStep(model, "predict_step") if self._is_pipelined else PredictStep(model)
        predict_one = compat.without_optionals(model, lambda data: self.strategy.run(step, args=(data,)))

        @tf.autograph.experimental.do_not_convert
        def predict_batches(data):
            outputs = [predict_one(batch) for batch in data]
            if len(outputs) == 1:
                return outputs[0]
            return keras.tree.map_structure(lambda *parts: tf.concat(parts, axis=0), *outputs)

        return predict_batches if model.run_eagerly else tf.function(predict_batches, reduce_retracing=True)

    # --- before the first step -------------------------------------------------------------------------------------
    def build(self, model, iterator, data_batch) -> None:
        """See `KerasHooks`."""
        row_states.check(model, self.strategy)
        if iterator is not None:
            # Keras would draw a batch here; a dataset that reshuffles would then start one epoch late.
            data_batch = compat.specs_of_batches(iterator)
            batching.check_batched(model, data_batch)
            _warn_of_long_epochs(compat.Epochs(iterator))
        if self._is_pipelined:
            pipeline.build(model, data_batch)
        else:
            building.build(model, self.strategy, data_batch)
        tensor_parallel.check_model(model, self.strategy.extended.groups.layout)

    def check_compiled(self, model) -> None:
        """See `KerasHooks`."""
        saving.stage_hub_savers()  # KerasHub may have been imported after the strategy was created.

    @contextlib.contextmanager
    def running(self, loop: str, model, callbacks=None):
        """See `KerasHooks`."""
        writers = CallbackWriters(callbacks, self.strategy.is_leader)
        self._loops.append((loop, model))
        self._writers.append(writers)
        try:
            order = sharding_policy.keeping_order(loop == "predict")
            with writers, self.strategy.translating_failures(), _whole_metrics(model), order:
                yield
                self._finish_writing(writers)
        finally:
            self._loops.pop()
            self._writers.pop()
        if loop == "fit" and self.process_group is not None:
            checks.record_baselines(model)

    def elect_writers(self) -> None:
        """Chooses the workers that write the output of the innermost loop's callbacks."""
        if self.process_group is not None and self._loops:
            if ("fit", self._loops[-1][1]) not in self._loops[:-1]:
                self._writers[-1].elect(self.process_group)

    def _finish_writing(self, writers: CallbackWriters) -> None:
        """Waits for the writers, so that every worker can read the files after the loop."""
        if writers.is_shared:
            with contextlib.suppress(errors.PeerLostError):
                self.process_group.barrier("callbacks/written")

    def synchronize_workers(self) -> None:
        """Gives all workers the chief's weights and first epoch at the start of the innermost Keras loop."""
        group = self.process_group
        if group is None or not self._loops:
            return
        loop, model = self._loops[-1]
        # A broadcast during validation would hide a divergence from the check at the end of the epoch.
        if ("fit", model) in self._loops[:-1]:
            return
        checks.synchronize(model, group, loop)
        if loop == "fit":
            (epoch,) = group.broadcast(np.array([compat.first_epoch(model)], np.int64), name="model/epoch")
            compat.set_first_epoch(model, int(epoch))

    def _synchronize_first_batch(self) -> None:
        """Covers `train_on_batch` and similar methods, which have no callbacks."""
        if self._loops and self._loops[-1][0].endswith("_on_batch"):
            self.synchronize_workers()

    def epoch_ends(self, model) -> None:
        """See `KerasHooks`."""
        self._clock.tell(model, ends_epoch=True)
        # A custom loop may drive callbacks on some workers only.
        if self.process_group is not None and ("fit", model) in self._loops:
            checks.verify(model, self.process_group)

    # --- gradients that a program applies ----------------------------------------------------------------------------
    def is_outside_of_replicas(self) -> bool:
        """See `KerasHooks`."""
        return tf.distribute.in_cross_replica_context() and not compat.in_replica_update_context()

    def apply(self, optimizer, gradients, variables, method: str) -> None:
        """See `KerasHooks`."""
        applying.apply_everywhere(self.strategy, optimizer, gradients, variables, method)

    def apply_in_replica(self, replica, optimizer, gradients, variables, method: str) -> None:
        """See `KerasHooks`."""
        applying.apply_in_place(replica, optimizer, gradients, variables, method)

    def stream_of_replica(self, local_replica: int) -> int:
        """See `KerasHooks`."""
        return self.strategy.extended.replica_id_of(local_replica)


def _synchronizing(original: Callable[..., None]) -> Callable[..., None]:
    def begin(self: keras.callbacks.CallbackList, logs: dict[str, Any] | None = None) -> None:
        hooks = loops.innermost()
        if isinstance(hooks, SynchronousHooks):
            hooks.elect_writers()
        original(self, logs)
        if isinstance(hooks, SynchronousHooks):
            hooks.synchronize_workers()

    return begin


def _reading_whole_epochs(original: Callable[..., Iterator[Any]]) -> Callable[..., Iterator[Any]]:
    def enumerate_steps(self: Any) -> Iterator[Any]:
        epochs = compat.Epochs(self)
        if isinstance(epochs.dataset, DistributedDataset) and epochs.dataset.length_varies:
            # Keras would end this epoch after as many steps as the first one had.
            epochs.num_batches = self.data_adapter.num_batches
        return original(self)

    return enumerate_steps


def _distributing_input(original: Callable[..., None]) -> Callable[..., None]:
    def initialize(self: Any, *args: Any, **kwargs: Any) -> None:
        hooks, adapter = loops.innermost(), None
        if (
            isinstance(hooks, SynchronousHooks)
            and kwargs.get("distribute_strategy") is hooks.strategy
            # Keras rejects these arguments for a `PyDataset`, but would ignore them for an adapter.
            and all(kwargs.get(name) is None for name in ("y", "sample_weight"))
            and sharded_py_dataset.is_requested(kwargs.get("x"), hooks.strategy)
        ):
            adapter = kwargs["x"] = sharded_py_dataset.ShardedPyDataset(
                kwargs["x"], hooks.strategy, kwargs.get("class_weight"), kwargs.get("shuffle", False)
            )
        original(self, *args, **kwargs)
        _choose_prefetching(compat.Epochs(self), kwargs.get("x"))
        if adapter is not None and self.steps_per_epoch and self.steps_per_epoch > 0:
            num_executions = math.ceil(self.steps_per_epoch / self.steps_per_execution)
            adapter.batches_per_epoch = num_executions * self.steps_per_execution

    return initialize


def _choose_prefetching(epochs: compat.Epochs, given: object) -> None:
    """Prefetches to devices if Keras distributed the input itself, unless the iterator is checkpointed."""
    if not isinstance(epochs.dataset, DistributedDataset):
        return
    position = position_of(given)
    if epochs.may_save_iterator:
        epochs.dataset.fetch_to_device = False
    elif epochs.dataset is not (given if position is None else position.plain):
        epochs.dataset.fetch_to_device = True


def _function_of_steps(model: keras.Model, *arguments: Any) -> Callable[..., Any]:
    communicates = model.distribute_strategy.extended.communicates
    with compat.hiding_jit_compile(model) if communicates else contextlib.nullcontext():
        return compat.function_of_steps(model, *arguments)


def _warn_of_long_epochs(epochs) -> None:
    """Says so where an epoch of so many steps reads the data several times: its batches grew with the workers."""
    steps = epochs.steps_per_epoch
    a_pass = epochs.dataset.batches_a_pass if isinstance(epochs.dataset, DistributedDataset) else None
    if not steps or not a_pass or steps < _LONG_EPOCH * a_pass:
        return
    text = (
        f"An epoch of steps_per_epoch={steps} covers the data {steps / a_pass:.1f} times: {math.ceil(a_pass)} batches "
        "of this size hold all of it. If the batch has grown with the workers, write "
        f"steps_per_epoch={math.ceil(a_pass)}."
    )
    logging.warning("%s", text)
    events.emit("epoch_covers_more", text=text)


def _warn_of_lone_model(model) -> None:
    if process_groups.is_in_a_group():
        logging.log_first_n(
            logging.WARNING,
            "Model `%s` belongs to no strategy: each worker runs it alone, on all of the data. Build it inside `with "
            "strategy.scope():` if it should be distributed.",
            1,
            model.name,
        )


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
