"""Saves and restores variables whose copies differ between the replicas of TensorFlow's own strategies.

The shared bundle holds the value that one device would have: the sum of accumulated gradients and of metrics, and
otherwise the first replica's copy. Each worker also saves its replicas' copies among its own arrays, so that the same
replicas continue bit for bit. Any other strategy starts from the shared value.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.keras.hooks import hooks_of

PREFIX = "replica-"
_ACCUMULATOR = "gradient_accumulator"


class ReplicaCopies:
    """The copies of one variable on the replicas of this process.

    Args:
        variable: The distributed variable.
        is_accumulator: Whether it is mirrored, although each replica adds its own gradients to its copy.
    """

    def __init__(self, variable: tf.Variable, *, is_accumulator: bool):
        self.is_accumulator = is_accumulator
        self._is_sum = is_accumulator or _is_summed_on_read(variable)
        self._strategy = variable.distribute_strategy
        self._copies = self._strategy.experimental_local_results(variable)
        self._num_replicas = self._strategy.num_replicas_in_sync

    def names(self, key: str) -> list[str]:
        """Returns the names under which the copies are saved. They differ for any other layout of replicas."""
        count = len(self._copies)
        return [f"{PREFIX}{local}-of-{count}-of-{self._num_replicas}/{key}" for local in range(count)]

    def read(self, key: str) -> dict[str, tf.Tensor]:
        """Returns the copies in host memory, by name."""
        pairs = zip(self.names(key), self._copies, strict=True)
        return {name: compat.read_for_saving(copy, copy)[""] for name, copy in pairs}

    def total(self, parts: Sequence[tf.Tensor]) -> tf.Tensor:
        """Returns the sum over all replicas, given the local copies. Runs on every worker."""
        if len(parts) == self._num_replicas:
            with tf.device(parts[0].device):
                return tf.add_n(list(parts))
        values = self._strategy.experimental_distribute_values_from_function(
            lambda context: parts[context.replica_id_in_sync_group % len(parts)]
        )
        return compat.read_for_saving(None, self._strategy.reduce("sum", values, axis=None))[""]

    def need_saving(self, parts: Sequence[tf.Tensor]) -> bool:
        """Returns whether `restore` might not derive these local copies from the shared value."""
        if len(parts) < self._num_replicas:
            return True
        if self._is_sum:
            return any(np.any(part) for part in parts)
        return not all(np.array_equal(parts[0], part) for part in parts[1:])

    def restore(self, value: tf.Tensor, key: str, saved: Mapping[str, Any]) -> None:
        """Assigns the copies that `saved` has for a key, or else divides or repeats the shared value."""
        parts = [saved[name] for name in self.names(key) if name in saved] or self._shares(value)
        for copy, part in zip(self._copies, parts, strict=True):
            with tf.device(copy.device):
                copy.assign(part, read_value=False)

    def _shares(self, value: tf.Tensor) -> list[tf.Tensor]:
        count = len(self._copies)
        if not self._is_sum:
            return [value] * count
        if not value.dtype.is_integer:
            # Equal shares, because Keras clips the gradients of each replica separately.
            return [value / self._num_replicas] * count
        share = value // self._num_replicas
        has_first_replica = count == self._num_replicas or self._strategy.extended.should_checkpoint
        first = value - share * (self._num_replicas - 1) if has_first_replica else share
        return [first, *[share] * (count - 1)]


def find(values: Mapping[str, object], objects: Sequence[object]) -> dict[str, ReplicaCopies]:
    """Returns the variables whose copies may differ, by key.

    Args:
        values: The object of each checkpoint key.
        objects: All objects of the checkpoint.
    """
    found, maxima = {}, set(map(id, _maxima(objects)))
    equal = {id(compat.stored_variable(one)) for one in _updated_alike(objects)}
    for key, owner in values.items():
        variable = compat.stored_variable(owner)
        if not isinstance(variable, compat.DistributedVariable):
            continue
        strategy = variable.distribute_strategy
        is_stock = hooks_of(strategy) is None
        name = owner.name if isinstance(owner, keras.Variable) else ""
        is_accumulator = is_stock and name.endswith(_ACCUMULATOR) and id(owner) not in maxima
        may_differ = is_stock and (name.endswith(_ACCUMULATOR) or id(variable) not in equal)
        # The metric variables of the synchronous strategies are whole on every replica.
        has_parts = _is_summed_on_read(variable) and not compat.can_be_whole(variable)
        if strategy.num_replicas_in_sync > 1 and (may_differ or has_parts):
            found[key] = ReplicaCopies(variable, is_accumulator=is_accumulator)
    return found


def _is_summed_on_read(variable: tf.Variable) -> bool:
    is_on_read = variable.synchronization == tf.VariableSynchronization.ON_READ
    return is_on_read and variable.aggregation == tf.VariableAggregation.SUM


def _updated_alike(objects: Sequence[object]) -> Iterator[object]:
    """Yields weights and optimizer slots, which change only by summed gradients and are too large to compare."""
    for one in objects:
        if isinstance(one, keras.Layer):
            yield from (
                weight for weight in compat.trained_weights(one) if not weight.overwrite_with_gradient
            )
        elif isinstance(one, keras.Optimizer):
            yield from (slot for slot in one.variables if slot.ndim)
        elif isinstance(one, tf.Variable) and one.trainable:
            yield one


def _maxima(objects: Sequence[object]) -> Iterator[keras.Variable]:
    """Yields the accumulators of float8 scales, which hold a maximum instead of a sum."""
    for one in objects:
        if isinstance(one, keras.Optimizer) and one.gradient_accumulation_steps:
            for weight in compat.trained_variables(one):
                if getattr(weight, "overwrite_with_gradient", False):
                    yield compat.accumulated_gradient(one, weight)
