"""The capture of a step on a synchronous replica, which leaves one update to the end of the step."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext.keras_seams import replica_collectives
from tfdist_ext.sharding.variable import own_gradient
from tfdist_ext.step import replica_state
from tfdist_ext.step.capture import Application, Capture, Gradient
from tfdist_ext.step.plan import NeedsInPlace
from tfdist_ext.step.replica_state import ReplicaState
from tfdist_ext.synchronous.gradients import applying


class ReplicaCapture(Capture):
    """Records one call of the compiled optimizer, and raises `NeedsInPlace` if the step needs more than that.

    Args:
        optimizer: The compiled optimizer; None if the step does not train.
        trained: The variables that it trains.
        in_place: Whether gradients are summed and applied at once instead.
    """

    def __init__(
        self,
        optimizer: keras.Optimizer | None = None,
        trained: Iterable[keras.Variable] = (),
        in_place: bool = False,
    ):
        super().__init__()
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
        if self._in_place:
            applying.apply_in_place(replica, application)
        else:
            application.check_gradients()
            super().apply(replica, application.map(_own_gradient))

    def add_update(self, update: tuple[keras.Variable, tf.Tensor]) -> None:
        """See `Capture`."""
        variable, value = update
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
        if self.applications and id(variable) in self._updated:
            raise NeedsInPlace(f"it reads `{variable.path}` after applying gradients")
        return super().get_current_value(variable)


def _own_gradient(variable: keras.Variable, gradient: Gradient) -> Gradient:
    if not isinstance(gradient, tf.IndexedSlices) and not gradient.shape.is_fully_defined():
        gradient = tf.ensure_shape(gradient, variable.shape)
    return own_gradient(variable, gradient)


def _assign_now(replica: ReplicaState, variable: keras.Variable, value: tf.Tensor) -> None:
    """Assigns the first non-empty replica's value on all replicas, whose random numbers may differ."""
    is_first = tf.argmax(tf.sign(replica.rows)) == replica.index
    value = tf.where(is_first, tf.stop_gradient(value), tf.zeros_like(value))

    def assign(strategy: tf.distribute.Strategy, values: object) -> None:
        (copies,) = strategy.extended.sum_over_replicas([list(strategy.experimental_local_results(values))])
        strategy.extended.update_each_local_replica(lambda local: variable.assign(copies[local]))

    replica_collectives.merge(assign, value)
