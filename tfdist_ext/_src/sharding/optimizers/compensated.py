"""Optimizers whose momentum compensates for the staleness of asynchronous training."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat


class Compensated(keras.optimizers.Optimizer):
    """The base of optimizers that expect every gradient to be `num_workers - 1` updates old."""

    def __init__(self, learning_rate: Any, num_workers: int, decays: dict[str, float], **kwargs: Any):
        if not isinstance(num_workers, int) or num_workers < 1:
            raise ValueError(f"Argument `num_workers` must be a positive integer; received {num_workers!r}.")
        for name, value in decays.items():
            if not 0 <= value < 1:
                raise ValueError(f"Argument `{name}` must be at least 0 and below 1; received {value!r}.")
        super().__init__(learning_rate=learning_rate, **kwargs)
        self.num_workers = num_workers

    def _average(self, slot: keras.Variable, value: tf.Tensor, momentum: float) -> tf.Tensor:
        """Updates a moving average, and returns it with the share of `value` that the missed updates would have had."""
        decay = momentum ** (1 / self.num_workers)
        average = decay * tf.convert_to_tensor(slot.value) + (1 - decay) * value
        self.assign(slot, average)
        remaining = decay ** (self.num_workers - 1)
        return remaining * average + (1 - remaining) * value

    def get_config(self) -> dict[str, Any]:
        """See `keras.Optimizer`."""
        return {**super().get_config(), "num_workers": self.num_workers}


@keras.saving.register_keras_serializable(package="tfdist_ext")
class CompensatedSGD(Compensated):
    """SGD with momentum for `Asynchronous` and `BoundedStaleness` training.

    Momentum decays once for every `num_workers` updates, as it does once per synchronous round. A late gradient
    immediately makes up the movement that it would have caused during its delay. With one worker, this equals
    `keras.optimizers.SGD`.

    Args:
        learning_rate: A number or a schedule. Start from the synchronous rate divided by `num_workers`.
        momentum: The momentum of synchronous training.
        num_workers: The number of workers that train at once, which is the mean staleness plus one.
        **kwargs: Arguments of `keras.Optimizer`, such as `weight_decay` and `clipnorm`.

    Example:
        >>> CompensatedSGD(0.4 / 8, momentum=0.9, num_workers=8).num_workers
        8

    References:
        Kosson et al., "Pipelined Backpropagation at Scale: Training Large Models without Batches", MLSys 2021 (spike
        compensation).
    """

    def __init__(self, learning_rate: Any = 0.01, momentum: float = 0.9, *, num_workers: int, **kwargs: Any):
        super().__init__(learning_rate, num_workers, {"momentum": momentum}, **kwargs)
        self.momentum = momentum

    def build(self, variables: Sequence[keras.Variable]) -> None:
        """See `keras.Optimizer`."""
        if not self.built:
            super().build(variables)
            self.momentums = [self.add_variable_from_reference(one, "momentum") for one in variables]

    def update_step(self, gradient: Any, variable: keras.Variable, learning_rate: tf.Tensor) -> None:
        """See `keras.Optimizer`."""
        rate = tf.cast(learning_rate, variable.dtype) / (1 - self.momentum)
        step = rate * tf.cast(tf.convert_to_tensor(gradient), variable.dtype)
        slot = self.momentums[compat.slot_index(self, variable)]
        self.assign_sub(variable, self._average(slot, step, self.momentum))

    def get_config(self) -> dict[str, Any]:
        """See `keras.Optimizer`."""
        return {**super().get_config(), "momentum": self.momentum}


@keras.saving.register_keras_serializable(package="tfdist_ext")
class CompensatedAdam(Compensated):
    """Adam for `Asynchronous` and `BoundedStaleness` training, with the momentum of `CompensatedSGD`.

    With one worker, this equals `keras.optimizers.Adam`, except that the gradients of repeated IDs are summed first.

    Args:
        learning_rate: A number or a schedule. Start from the synchronous rate divided by `num_workers`.
        beta_1: The decay of the first moment in synchronous training.
        beta_2: The decay of the second moment in each update.
        epsilon: Added to the root of the second moment.
        num_workers: The number of workers that train at once, which is the mean staleness plus one.
        **kwargs: Arguments of `keras.Optimizer`. With `weight_decay`, this is the counterpart of AdamW.

    Example:
        >>> CompensatedAdam(0.01 / 8, num_workers=8).beta_1
        0.9
    """

    def __init__(
        self,
        learning_rate: Any = 0.001,
        beta_1: float = 0.9,
        beta_2: float = 0.999,
        epsilon: float = 1e-7,
        *,
        num_workers: int,
        **kwargs: Any,
    ):
        super().__init__(learning_rate, num_workers, {"beta_1": beta_1, "beta_2": beta_2}, **kwargs)
        self.beta_1, self.beta_2, self.epsilon = beta_1, beta_2, epsilon

    def build(self, variables: Sequence[keras.Variable]) -> None:
        """See `keras.Optimizer`."""
        if not self.built:
            super().build(variables)
            self.momentums = [self.add_variable_from_reference(one, "momentum") for one in variables]
            self.velocities = [self.add_variable_from_reference(one, "velocity") for one in variables]

    def update_step(self, gradient: Any, variable: keras.Variable, learning_rate: tf.Tensor) -> None:
        """See `keras.Optimizer`."""
        index, dtype = compat.slot_index(self, variable), variable.dtype
        gradient, step = tf.cast(tf.convert_to_tensor(gradient), dtype), tf.cast(self.iterations + 1, dtype)
        mean = self._average(self.momentums[index], gradient, self.beta_1)
        velocity = tf.convert_to_tensor(self.velocities[index].value)
        velocity += (1 - self.beta_2) * (tf.square(gradient) - velocity)
        self.assign(self.velocities[index], velocity)
        beta_1, beta_2 = tf.constant(self.beta_1, dtype), tf.constant(self.beta_2, dtype)
        correction = tf.sqrt(1 - beta_2**step) / (1 - beta_1 ** (1 + (step - 1) / self.num_workers))
        rate = tf.cast(learning_rate, dtype) * correction
        self.assign_sub(variable, rate * mean / (tf.sqrt(velocity) + self.epsilon))

    def get_config(self) -> dict[str, Any]:
        """See `keras.Optimizer`."""
        return {**super().get_config(), "beta_1": self.beta_1, "beta_2": self.beta_2, "epsilon": self.epsilon}
