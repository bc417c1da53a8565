"""Adds `int()` and `float()` to distributed variables, which unlike `tf.Variable` lack them."""

from __future__ import annotations

from typing import Any

import tensorflow as tf
from tensorflow.python.distribute import tpu_values


class ScalarConversions:
    """A mixin for a distributed variable. Callbacks commonly call `float(optimizer.learning_rate)`."""

    numpy: Any

    def __int__(self) -> int:
        return int(self.numpy())

    def __float__(self) -> float:
        return float(self.numpy())


class TPUVariable(tpu_values.TPUDistributedVariable, ScalarConversions):
    """TensorFlow's variable with a copy on each TPU core."""


def give_tpu_variables_conversions(extended: tf.distribute.StrategyExtended) -> None:
    """Makes a strategy create `TPUVariable`s. TensorFlow has no argument for their class."""
    create = extended._create_variable

    def create_variable(*args: Any, **kwargs: Any) -> tf.Variable:
        variable = create(*args, **kwargs)
        if type(variable) is tpu_values.TPUDistributedVariable:
            variable.__class__ = TPUVariable
        return variable

    extended._create_variable = create_variable


def cores_per_replica(strategy: tf.distribute.TPUStrategy) -> int:
    """Returns how many TPU cores each replica spans."""
    assignment = strategy.extended._device_assignment
    return 1 if assignment is None else assignment.num_cores_per_replica
