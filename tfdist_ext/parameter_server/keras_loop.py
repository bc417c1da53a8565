"""What do `fit`, `evaluate` and `predict` do under a ParameterServerStrategy?

Keras' own loops, callbacks and progress bar stay. Their train, test and predict functions are replaced by ones that
take the next step from the workers, and an epoch ends when nothing of it is left to apply.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import math
import sys
import threading
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext import compat, deprecated
from tfdist_ext.data.workers.worker_dataset import WorkerDataset
from tfdist_ext.data.workers.worker_iterator import WorkerIterator
from tfdist_ext.keras_seams import batching, building, patches
from tfdist_ext.parameter_server import lazy_logs
from tfdist_ext.parameter_server.applying import apply_on_servers
from tfdist_ext.parameter_server.engine.leases_of_pass import leases_of
from tfdist_ext.parameter_server.program import embedding, pulled
from tfdist_ext.parameter_server.step_functions import (
    PredictedBatch,
    PredictFunction,
    TestFunction,
    TrainFunction,
)
from tfdist_ext.update_policies import BoundedStaleness, Synchronous


class _Mode(threading.local):
    """What Keras' loop on this thread is doing: "fit", "evaluate" or "predict"."""

    name = "fit"
    model: Any = None


_mode = _Mode()


@functools.cache
def install() -> None:
    """Replaces the functions of Keras that must know of workers and parameter servers; once in a process."""
    patches.install()
    compat.replace(compat.KerasEpochIterator, "_enumerate_iterator", enumerate_steps)
    compat.replace_property(compat.KerasEpochIterator, "num_batches", num_batches)
    compat.replace(keras.layers.Embedding, "call", embedding.look_up)
    compat.replace(keras.callbacks.CallbackList, "on_train_batch_end", lazy_logs.tell_only_listeners)
    compat.replace(keras.callbacks.ProgbarLogger, "on_epoch_end", deprecated.hide_old_log_keys)
    keep_columns = functools.partial(deprecated.keep_csv_columns, open_file=tf.io.gfile.GFile)
    compat.replace(keras.callbacks.CSVLogger, "on_epoch_end", keep_columns)


class ParameterServerHooks:
    """Hooks of a `ParameterServerStrategy`; see `KerasHooks`.

    Args:
        strategy: The strategy.
    """

    # Workers open a dataset by themselves.
    takes_data_of_no_strategy = True
    process_group = None

    def __init__(self, strategy):
        self.strategy = strategy

    def train_function(self, model):
        """See `KerasHooks`."""
        return TrainFunction(model, self.strategy)

    def test_function(self, model):
        """See `KerasHooks`."""
        return TestFunction(model, self.strategy)

    def predict_function(self, model):
        """See `KerasHooks`."""
        return PredictFunction(model, self.strategy)

    def build(self, model, iterator, data_batch) -> None:
        """See `KerasHooks`. It draws no batch; variables are placed before the optimizer makes slots beside them."""
        build(model, self.strategy, iterator, data_batch)

    def check_compiled(self, model) -> None:
        """See `KerasHooks`."""
        if model.jit_compile is True:
            model.jit_compile = False

    @contextlib.contextmanager
    def running(self, loop: str, model, callbacks=None):
        """See `KerasHooks`. Notes which loop runs; `evaluate` inside `fit` is the inner one."""
        before = _mode.name, _mode.model
        _mode.name, _mode.model = loop, model
        try:
            yield
        except tf.errors.OpError as error:
            servers = self.strategy.worker_threads.servers
            lost_ps = servers.behind(error)
            if lost_ps is None and compat.is_unreachable(error) and compat.server_in(error) is not None:
                lost_ps = servers.interrupted(error)
            if lost_ps is not None:
                raise lost_ps from error
            raise
        finally:
            _mode.name, _mode.model = before

    def epoch_ends(self, model) -> None:
        """See `KerasHooks`. What is applied is told at once."""

    def is_outside_of_replicas(self) -> bool:
        """See `KerasHooks`."""
        return tf.distribute.in_cross_replica_context() and not self.strategy.extended.is_applying

    def apply(self, optimizer, gradients, variables, method: str) -> None:
        """See `KerasHooks`."""
        apply_on_servers(self.strategy, optimizer, gradients, variables, method)

    def apply_in_replica(self, replica, optimizer, gradients, variables, method: str) -> None:
        """See `KerasHooks`; a step on a worker is recorded always."""
        raise NotImplementedError

    def stream_of_replica(self, local_replica: int) -> int:
        """See `KerasHooks`."""
        return 0


# --- epochs -------------------------------------------------------------------------------------------------------
def enumerate_steps(original):
    """Returns Keras' enumeration of the steps of an epoch, for datasets that workers read."""

    def enumerate_iterator(self):
        epochs = compat.Epochs(self)
        if not isinstance(epochs.dataset, WorkerDataset):
            yield from original(self)
            return
        self.data_adapter.on_epoch_begin()
        skips_a_pass = bool(not self.steps_per_epoch and self.data_adapter.num_batches)
        epochs.dataset.skips_odd_passes = skips_a_pass
        data = epochs.open_pass
        goes_on = data is not None and self.steps_per_epoch and data.leases_state() is not None
        if not (goes_on and _has_unread(self, data)):
            data = epochs.open_pass = epochs.new_pass()
        first = epochs.first_step
        data.max_steps = None if self.steps_per_epoch is None else _whole_executions(self, first)
        data.next_for_keras = _next_predicted if _mode.name == "predict" else None
        step = first
        try:
            while self.steps_per_epoch is None or step < self.steps_per_epoch:
                if step > first and not data.source.has_next(data):
                    break
                yield step, step + self.steps_per_execution - 1, data
                step += self.steps_per_execution
        finally:
            if data.source is not None:
                data.source.close(data)
        if self.steps_per_epoch and step < self.steps_per_epoch:
            epochs.warn_of_early_end()
        if skips_a_pass:
            # Keras opens an iterator here that it never reads. A dataset that reshuffles counts it.
            epochs.new_pass()
        epochs.num_batches = epochs.num_batches or step
        self.data_adapter.on_epoch_end()

    return enumerate_iterator


def _has_unread(epochs, data: WorkerIterator) -> bool:
    """Returns whether an epoch may go on in the pass of the one before.

    Of arrays no worker has seen the end then, but Keras knows how many batches there are.
    """
    leases, known = leases_of(data), epochs.data_adapter.num_batches
    return leases.has_unread and (not known or leases.num_applied + leases.num_dropped < known)


def _whole_executions(epochs, first: int) -> int:
    """Returns how many steps the rest of an epoch has: as on one device, the last execution is not cut short."""
    size = epochs.steps_per_execution
    return -(-(epochs.steps_per_epoch - first) // size) * size


def num_batches(original: property) -> property:
    """Returns the property that tells the progress bar how many steps an epoch has, None where nobody knows."""

    def count(self):
        data = compat.Epochs(self).dataset
        if not isinstance(data, WorkerDataset):
            return original.fget(self)  # type: ignore[misc]
        if self.steps_per_epoch:
            return self.steps_per_epoch
        return data.num_batches if _mode.name != "fit" else _num_steps(data, data.strategy)

    return property(count)


def _num_steps(data: WorkerDataset, strategy) -> int | None:
    if data.num_batches is None:
        return None
    policy, push = strategy.update_policy, strategy.push_every_steps
    if isinstance(policy, Synchronous):
        return max(data.lengths) if policy.num_backup_workers == 0 else None
    is_bounded = isinstance(policy, BoundedStaleness)
    drops = is_bounded and policy.late == "drop" and not strategy.requeue_dropped
    # How many pushes an update is made of depends on who is slow.
    return (
        None
        if drops or is_bounded and policy.merges
        else sum(math.ceil(length / push) for length in data.lengths)
    )


def _next_predicted(data: WorkerIterator):
    """Returns what Keras' `predict` gets for `next(iterator)`.

    Raises:
        StopIteration: The data have ended.
    """
    function = _mode.model.predict_function
    if data.source is None:
        data.source = function.reader(data)
    return PredictedBatch(function.packed(data.source.next_result()))


# --- what Keras calls on the model ---------------------------------------------------------------------------------
def build(model, strategy, iterator, data_batch) -> None:
    """Builds model and optimizer from the types of a batch, drawing none; variables are placed between the two."""
    if iterator is not None:
        data_batch = compat.Epochs(iterator).dataset.element_spec
        batching.check_batched(model, data_batch)
    optimizer = model.optimizer
    if optimizer is not None and not optimizer.built:
        _forget_functions(model)
    # Before Keras' own graph, which it throws away, captures them.
    known = {id(variable) for variable in model.variables if not _only_its_layer_knows(variable)}
    with contextlib.ExitStack() as stack:
        if optimizer is not None and not optimizer.built:
            original = optimizer.build

            def build_beside(variables):
                place_variables(model, strategy, known)
                original(model.trainable_variables)

            stack.enter_context(compat.replaced(optimizer, build=build_beside))
        building.build(model, strategy, data_batch)


# --- building -----------------------------------------------------------------------------------------------------
def place_variables(model, strategy, known) -> None:
    """Moves a new model's variables to where largest-first puts them, before the optimizer makes slots beside them.

    Those that something may know already stay: a function that was traced, another model, a user who took the
    variable out of the layer.

    Args:
        model: The model, not trained yet.
        strategy: `ParameterServerStrategy`.
        known: Ids of the Keras variables that stay.
    """
    placer = strategy.extended.placer
    _name_variables(model, placer)
    if strategy.num_ps == 1 or (model.optimizer is not None and model.optimizer.built):
        return
    unknown = [
        variable
        for variable in model.variables
        if id(variable) not in known and not pulled.is_sharded(variable) and variable.shape.num_elements() > 1
    ]
    moved = placer.place_largest_first([compat.stored(variable) for variable in unknown])
    for variable in unknown:
        new = moved.get(compat.identity_of(compat.stored(variable)))
        if new is not None:
            compat.store_in(variable, new)
    if moved:
        logging.info("Moved %d variables of `%s` to place them largest first.", len(moved), model.name)


def _name_variables(model, placer) -> None:
    for variable in model.variables:
        for index, shard in enumerate(pulled.shards_of(variable)):
            placer.name(
                shard, f"{variable.path}/part_{index}" if pulled.is_sharded(variable) else variable.path
            )


def _forget_functions(model) -> None:
    """Drops the model's own functions that have captured variables, so that these may still move."""
    if model.test_function is not None or model.predict_function is not None:
        model.test_function = model.predict_function = None
        gc.collect()  # Graphs are cycles.


def _only_its_layer_knows(variable) -> bool:
    """Returns True where nobody holds the `tf.Variable` of a Keras variable, and no graph has captured it."""
    if pulled.is_sharded(variable):
        return False
    # The two references are the owner and the argument. A local variable would add one only before Python 3.14.
    # A graph that captures a variable holds its handle.
    return (
        sys.getrefcount(compat.stored(variable)) <= 2 and sys.getrefcount(compat.stored(variable).handle) <= 2
    )
