"""What do `fit`, `evaluate` and `predict` do under a ParameterServerStrategy?

Keras' own loops, callbacks and progress bar stay. Their train, test and predict functions are replaced by ones that
take the next step from the workers, and an epoch ends when nothing of it is left to apply.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import sys
from collections.abc import Iterator

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster.servers.in_process import quiet_servers, runs_in_this_process
from tfdist_ext._src.parameter_server import direct_updates
from tfdist_ext._src.parameter_server.applying import apply_on_servers
from tfdist_ext._src.parameter_server.program import embedding, pulled
from tfdist_ext._src.parameter_server.stability import StabilityWarning
from tfdist_ext._src.parameter_server.step_functions import PredictFunction, TestFunction, TrainFunction
from tfdist_ext._src.parameter_server.stored_columns import StoredColumns
from tfdist_ext._src.parameter_server.worker_reader import WorkerReader
from tfdist_ext._src.step.keras import batching, building, difference_causes, differences, fit_events, patches
from tfdist_ext._src.step.keras.draws import counters
from tfdist_ext._src.step.loop import batch_hooks
from tfdist_ext._src.step.loop.epochs import ReadingParticipant
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.step.loop.participant import Participant


@functools.cache
def install() -> None:
    """Replaces the functions of Keras that must know of workers and parameter servers; once in a process."""
    patches.install()
    compat.replace(keras.layers.Embedding, "call", embedding.look_up)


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
        difference_causes.note_lazy_tables(model)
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

    def participants(self, loop: Loop) -> list[Participant]:
        """See `KerasHooks`."""
        return [
            _OnServers(self.strategy, loop),
            counters.SeedFollower(loop.model),
            StoredColumns(loop),
            differences.Reporter(loop.model),
            StabilityWarning(loop.model, self.strategy),
        ]

    def timers(self, model: keras.Model) -> list[Participant]:
        """See `KerasHooks`."""
        return []

    def is_outside_of_replicas(self) -> bool:
        """See `KerasHooks`."""
        return tf.distribute.in_cross_replica_context() and not self.strategy.extended.is_applying

    def apply(self, optimizer, gradients, variables, method: str) -> None:
        """See `KerasHooks`."""
        apply_on_servers(self.strategy, optimizer, gradients, variables, method)

    def check_stock_coordinator(self) -> None:
        """Raises a `ValueError` if TensorFlow's own coordinator may not apply gradients under the strategy."""
        reason = "TensorFlow's coordinator knows no update policy; use `tfdist_ext.ClusterCoordinator`."
        direct_updates.check(self.strategy, reason, is_dispatched_by_policy=False)

    def apply_in_replica(self, replica, application) -> None:
        """See `KerasHooks`; a step on a worker is recorded always."""
        raise NotImplementedError

    def stream_of_replica(self, local_replica: int) -> int:
        """See `KerasHooks`."""
        return 0


class _OnServers(ReadingParticipant):
    """Lets the workers read a loop's input, and reports a lost parameter server as such."""

    def __init__(self, strategy: tf.distribute.Strategy, loop: Loop):
        self._strategy, self._loop, self._is_described = strategy, loop, False
        self._readers: list[WorkerReader] = []

    def epoch_begins(self, epoch: int) -> None:
        if not self._is_described:
            self._is_described, strategy = True, self._strategy
            fit_events.describe(
                self._loop,
                num_workers=strategy.max_workers,
                traffic_options=["transfer_dtype"] if strategy.transfer_dtype is None else [],
                overhead_phases=self._overhead_phases(),
            )

    def _overhead_phases(self) -> list[str]:
        strategy, model = self._strategy, self._loop.model
        if runs_in_this_process(strategy.worker_threads.specification) or not fit_events.is_undivided(model):
            return []
        # One process would take longer for its updates than the phase "apply" shows.
        if (
            strategy.push_every_steps > 1
            or len({compat.stored(v).device for v in model.trainable_variables}) > 1
        ):
            return []
        # Workers also wait while callbacks run, as one process would.
        return ["pull", "push"] if batch_hooks.may_intervene(model, "fit") else ["pull", "push", "wait"]

    def new_reader(self) -> WorkerReader:
        self._readers.append(WorkerReader())
        return self._readers[-1]

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        is_local = runs_in_this_process(self._strategy.specification)
        logs = quiet_servers() if is_local else contextlib.nullcontext()
        try:
            with logs, fit_events.reporting_end(), blaming_lost_servers(self._strategy):
                yield
        except BaseException:
            for reader in self._readers:
                reader.abandon()
            raise
        finally:
            self._readers.clear()


@contextlib.contextmanager
def blaming_lost_servers(strategy: tf.distribute.Strategy) -> Iterator[None]:
    """Raises `ParameterServerLostError` in place of the errors of TensorFlow that a lost server causes."""
    try:
        yield
    except tf.errors.OpError as error:
        servers = strategy.worker_threads.servers
        lost_ps = servers.behind(error)
        if lost_ps is None and compat.is_unreachable(error) and compat.server_in(error) is not None:
            lost_ps = servers.interrupted(error)
        if lost_ps is not None:
            raise lost_ps from error
        raise


# --- what Keras calls on the model ---------------------------------------------------------------------------------
def build(model, strategy, iterator, data_batch) -> None:
    """Builds model and optimizer from the types of a batch, drawing none; variables are placed between the two."""
    if iterator is not None:
        data_batch = iterator.dataset.element_spec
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
