"""The capture of a step on a synchronous replica, which leaves one update to the end of the step."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.step import cells, replica_state
from tfdist_ext._src.step.capture import Application, Capture, Gradient
from tfdist_ext._src.step.keras import replica_collectives
from tfdist_ext._src.step.plan import NeedsInPlace
from tfdist_ext._src.step.replica_state import ReplicaState
from tfdist_ext._src.synchronous.gradients import applying


class _InBranch(NamedTuple):
    """A call of an optimizer in a branch; see `Application.out_of_branch`."""

    graph: tf.Graph
    changed: set[int]
    taken: cells.Cell
    read: Callable[[], Application]


class ReplicaCapture(Capture):
    """Records one call of the compiled optimizer, and raises `NeedsInPlace` if the step needs more than that.

    Args:
        optimizer: The compiled optimizer; None if the step does not train.
        trained: The variables that it trains.
        in_place: Whether gradients are summed and applied at once instead.
        model: See `Capture`.
    """

    def __init__(
        self,
        optimizer: keras.Optimizer | None = None,
        trained: Iterable[keras.Variable] = (),
        in_place: bool = False,
        model: keras.Model | None = None,
    ):
        super().__init__(model)
        self._in_branches: list[_InBranch] = []
        self._optimizer, self._in_place, self.trains = optimizer, in_place, optimizer is not None
        self._updated = set() if optimizer is None else set(map(id, (*trained, *optimizer.variables)))

    def apply(self, replica: ReplicaState, application: Application) -> None:
        """See `Capture`."""
        if not self._in_place and application.optimizer is not self._optimizer:
            raise NeedsInPlace(
                f"it applies gradients with `{application.optimizer.name}`, not the compiled optimizer"
            )
        if self.applications:
            raise NeedsInPlace("it applies gradients more than once in a step")
        if assigned := [variable for variable in application.all_variables if id(variable) in self.assigned]:
            raise NotImplementedError(
                f"The step assigns `{assigned[0].path}` and then trains it. That is supported only in steps that can "
                "be analyzed: remove `tfdist_ext.batch.reduction`, or assign after applying the gradients."
            )
        inner = cells.inner_graphs(self.graph)
        if self._in_place:
            self._catch_up(application.variables)
            call = applying.weighted(replica, application)
            # The replicas of one process can only meet in the step's own graph.
            if not (inner and cells.runs_at_most_once(inner) and self.model is not None):
                applying.apply_in_place(replica, call)
                return
        elif not cells.runs_at_most_once(inner):
            raise NeedsInPlace("it applies gradients in a loop or a nested function")
        else:
            application.check_gradients()
            super().apply(replica, application.map(_own_gradient))
            call = self.applications[-1]
        if inner:
            changed = set(map(id, (*call.variables, *call.optimizer.variables)))
            self._in_branches.append(_InBranch(inner[0], changed, *call.out_of_branch(self.graph)))

    def _catch_up(self, used: Sequence[keras.Variable]) -> None:
        """Applies in place what the branches of finished conditions have applied, before variables are used."""
        if not (self._in_place and self._in_branches):
            return
        replica = replica_state.current_replica()
        assert replica is not None and self.graph is not None
        while self._in_branches and self._in_branches[0].taken.is_settled:
            with self.graph.as_default(), tf.control_dependencies(None):
                applying.apply_in_place(replica, self._in_branches.pop(0).read())
        inner = cells.inner_graphs(self.graph)
        for call, variable in itertools.product(self._in_branches, used):
            if call.graph in inner and id(variable) in call.changed:
                raise NotImplementedError(
                    f"The step uses `{variable.path}` in the branch that has just applied gradients to it, which is "
                    "unsupported with several devices in one process. Move that use into a second `tf.cond`, or run "
                    "one worker for each device."
                )

    def _finish(self, replica: ReplicaState) -> None:
        self._catch_up(())
        if self._in_branches:
            self.applications = [self._in_branches.pop().read()]
        super()._finish(replica)

    def add_update(self, update: tuple[keras.Variable, tf.Tensor]) -> None:
        """See `Capture`."""
        variable, value = update
        self._catch_up([variable])
        replica = replica_state.current_replica()
        if replica is not None and id(variable) in replica.verdict.assigned_in_place:
            if not self._in_place:
                raise NeedsInPlace(f"it assigns `{variable.path}` before training it")
            _assign_now(replica, variable, value)
            return
        if id(variable) in self._updated:
            if self.applications:
                raise NeedsInPlace(f"it assigns `{variable.path}` after applying gradients")
            if variable.trainable and not (replica is not None and replica.verdict.is_analyzed):
                raise NotImplementedError(
                    f"A layer assigns the trainable variable `{variable.path}` in its forward pass. This is "
                    "unsupported in a distributed step, where only the optimizer can update trainable variables. "
                    "Keep the value that the layer computes in a variable with trainable=False."
                )
        super().add_update(update)

    def get_current_value(self, variable: keras.Variable) -> Any:
        """See `Capture`."""
        self._catch_up([variable])
        if self.applications and id(variable) in self._updated:
            raise NeedsInPlace(f"it reads `{variable.path}` after applying gradients")
        return super().get_current_value(variable)


def _own_gradient(variable: keras.Variable, gradient: Gradient) -> Gradient:
    if not isinstance(gradient, tf.IndexedSlices) and not gradient.shape.is_fully_defined():
        gradient = tf.ensure_shape(gradient, variable.shape)
    return storage_of(variable).contribution(gradient)


def _assign_now(replica: ReplicaState, variable: keras.Variable, value: tf.Tensor) -> None:
    """Assigns the first non-empty replica's value on all replicas, whose random numbers may differ."""
    is_first = tf.argmax(tf.sign(replica.rows)) == replica.index
    value = tf.where(is_first, tf.stop_gradient(value), tf.zeros_like(value))

    def assign(strategy: tf.distribute.Strategy, values: object) -> None:
        (copies,) = strategy.extended.sum_over_replicas([list(strategy.experimental_local_results(values))])
        strategy.extended.update_each_local_replica(lambda local: variable.assign(copies[local]))

    replica_collectives.merge(assign, value)
