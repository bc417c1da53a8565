"""Runs an optimizer's update rule on the shards of a variable, or only on the rows that a step touched.

The optimizer's own `update_step` runs on plain tensors: the shard or the rows, and the same part of its slots. One that
computes with norms of whole variables gets all shards at once, on the task of the first one. Of the optimizer's
arithmetic, only the weight decay of shards is repeated here, because Keras assigns whole variables.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.sharding import slots, sparse_gradients
from tfdist_ext.sharding.sparse_gradients import updates_rows_only
from tfdist_ext.sharding.variable import is_sharded, shards_of

_PartOf = Callable[[keras.Variable], tuple[tf.Variable, bool]]

# They use norms or factors over the whole variable, which a shard does not see.
NOT_ELEMENTWISE = tuple(
    getattr(keras.optimizers, name)
    for name in ("Adafactor", "Lamb", "Muon")
    if hasattr(keras.optimizers, name)
)


@contextlib.contextmanager
def updating_shards_and_rows(optimizer, gradients_of, has_distinct_rows: bool = False):
    """Lets `optimizer.apply` handle sharded variables and touched rows.

    Args:
        optimizer: Keras optimizer; of a `LossScaleOptimizer` the inner one.
        gradients_of: Function of a Keras variable and of the gradient that reached the update step; returns one
            gradient for each shard, with local rows.
        has_distinct_rows: Whether no sparse gradient repeats a row, which allows faster writes.
    """
    update_rows = functools.partial(_update_rows, has_distinct_rows)

    def update(original, gradients, variables, learning_rate):
        in_parts, usual = [], []
        for gradient, variable in zip(gradients, variables, strict=True):
            by_rows = isinstance(gradient, tf.IndexedSlices) and updates_rows_only(optimizer, variable)
            if is_sharded(variable) or by_rows:
                if by_rows:
                    _check_elementwise(optimizer, variable)
                in_parts.append((gradient, variable, by_rows))
            else:
                is_densified = bool(optimizer.global_clipnorm)  # As Keras would have.
                usual.append((tf.convert_to_tensor(gradient) if is_densified else gradient, variable))
        # First, and if there are none too: here Nadam moves on what all of its update steps use.
        original([g for g, _ in usual], [v for _, v in usual], learning_rate)
        for gradient, variable, by_rows in in_parts:
            if not by_rows and isinstance(optimizer, NOT_ELEMENTWISE):
                _update_whole(optimizer, variable, gradient, learning_rate)
                continue
            for index, part in enumerate(gradients_of(variable, gradient)):
                with tf.device(_part_of(optimizer, variable, index, variable)[0].device):
                    (update_rows if by_rows else _update_shard)(
                        optimizer, variable, index, part, learning_rate
                    )

    def decay(original, variables):
        original([variable for variable in variables if not is_sharded(variable)])
        for variable in variables:
            if is_sharded(variable) and compat.decays(optimizer, variable):
                for shard in shards_of(variable):
                    with tf.device(shard.device):
                        rate = tf.cast(optimizer.learning_rate, shard.dtype)
                        shard.assign_sub(shard * tf.cast(optimizer.weight_decay, shard.dtype) * rate)

    with contextlib.ExitStack() as stack:
        stack.enter_context(compat.updating_by(optimizer, update, decay))
        stack.enter_context(
            compat.clipping_by(optimizer, functools.partial(sparse_gradients.clipped, optimizer))
        )
        if isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
            check, values_of = optimizer.check_finite, sparse_gradients.values_of
            stack.enter_context(
                compat.replaced(optimizer, check_finite=lambda g: check(list(map(values_of, g))))
            )
        yield


def _check_elementwise(optimizer, variable):
    if isinstance(optimizer, NOT_ELEMENTWISE):
        raise ValueError(
            f"The optimizer `{type(optimizer).__name__}` computes with norms of whole variables, so it cannot update "
            f"some rows of `{variable.path}`. Use another optimizer, or a table that is not lazy."
        )


class _PartScope(keras.StatelessScope):
    """Shows the optimizer one part of a variable and of its slots."""

    def __init__(self, read_part):
        super().__init__(initialize_variables=False)
        self._read_part = read_part
        self.parts: dict[int, tf.Tensor] = {}
        self.variables: dict[int, keras.Variable] = {}
        self.assigned: set[int] = set()

    def get_current_value(self, variable):
        key = id(variable)
        if key not in self.parts:
            self.parts[key] = self._read_part(variable)
            self.variables[key] = variable
        return self.parts[key]

    def change(self, variable, value):
        self.get_current_value(variable)
        self.parts[id(variable)] = tf.cast(value, self.parts[id(variable)].dtype)
        self.assigned.add(id(variable))

    def add(self, variable: keras.Variable, value: tf.Tensor) -> None:
        self.change(variable, self.get_current_value(variable) + value)


class _RowScope(keras.StatelessScope):
    """Shows the optimizer some rows of a shard and of its slots.

    Writes are scattered at once, so that repeated rows have the effect that they have in Keras.
    """

    def __init__(self, part_of: _PartOf, rows: tf.Tensor, is_distinct: bool):
        super().__init__(initialize_variables=False)
        self._part_of, self._rows, self._is_distinct = part_of, rows, is_distinct
        self._values: dict[int, tf.Tensor] = {}
        self.accessed: dict[int, tf.Variable] = {}

    def _access(self, variable: keras.Variable) -> tuple[tf.Variable, bool]:
        part, has_rows = self._part_of(variable)
        self._values.pop(id(variable), None)
        if has_rows:
            self.accessed[id(part)] = part
        return part, has_rows

    def get_current_value(self, variable: keras.Variable) -> tf.Tensor:
        if id(variable) not in self._values:
            part, has_rows = self._access(variable)
            self._values[id(variable)] = part.sparse_read(self._rows) if has_rows else part.read_value()
        return self._values[id(variable)]

    def change(self, variable: keras.Variable, value: tf.Tensor) -> None:
        part, has_rows = self._access(variable)
        value = tf.cast(value, part.dtype)
        if has_rows:
            tf.raw_ops.ResourceScatterUpdate(resource=part.handle, indices=self._rows, updates=value)
        else:
            part.assign(value)

    def add(self, variable: keras.Variable, value: tf.Tensor) -> None:
        if self._is_distinct:  # A gather and an overwrite take a third of the time of `ResourceScatterAdd`.
            total = self.get_current_value(variable) + value
            self.change(variable, total)
            self._values[id(variable)] = total
            return
        part, has_rows = self._access(variable)
        if has_rows:
            tf.raw_ops.ResourceScatterAdd(resource=part.handle, indices=self._rows, updates=value)
        else:
            part.assign_add(value)

    def add_update(self, update: tuple[keras.Variable, tf.Tensor]) -> None:
        self.change(*update)


def _part_of(
    optimizer: keras.Optimizer, variable: keras.Variable, shard_index: int, kept: keras.Variable
) -> tuple[tf.Variable, bool]:
    """Returns what holds one shard of `kept`, which is `variable` or optimizer state, and whether it has rows."""
    if not slots.has_rows(optimizer, variable, kept):  # For example, a product of decay factors.
        return compat.current_component(compat.stored(kept)), False
    slots.check_layout(variable, kept)
    return compat.current_component(shards_of(kept)[shard_index]), True


def _update_rows(
    is_distinct: bool,
    optimizer: keras.Optimizer,
    variable: keras.Variable,
    index: int,
    gradient: tf.IndexedSlices,
    rate: tf.Tensor,
) -> None:
    rows = gradient.indices
    is_distinct |= sparse_gradients.is_distinct(rows)
    scope = _RowScope(functools.partial(_part_of, optimizer, variable, index), rows, is_distinct)
    with scope:
        _stand_in(optimizer, scope).update_step(gradient.values, variable, rate)
    if isinstance(compat.stored(variable), compat.DistributedVariable) and not compat.is_compiling():
        # After a sparse access TensorFlow copies a variable on every read, including that of Keras' next lookup.
        for part in scope.accessed.values():
            tf.raw_ops.DisableCopyOnRead(resource=part.handle)


def _update_shard(
    optimizer: keras.Optimizer, variable: keras.Variable, index: int, gradient: tf.Tensor, rate: tf.Tensor
) -> None:
    part_of = functools.partial(_part_of, optimizer, variable, index)
    scope = _PartScope(lambda kept: part_of(kept)[0].read_value())
    with scope:
        _stand_in(optimizer, scope).update_step(tf.convert_to_tensor(gradient), variable, rate)
    for key in scope.assigned:
        part_of(scope.variables[key])[0].assign(scope.parts[key])


def _update_whole(optimizer, variable, gradient, learning_rate):
    """Runs `update_step` on all shards as one tensor, and writes the outcome back."""
    with tf.device(shards_of(variable)[0].device):
        scope = _PartScope(lambda kept: tf.convert_to_tensor(compat.stored(kept)))
        with scope:
            _stand_in(optimizer, scope).update_step(tf.convert_to_tensor(gradient), variable, learning_rate)
        for key in scope.assigned:
            compat.stored(scope.variables[key]).assign(scope.parts[key])


def _stand_in(optimizer, scope: _PartScope | _RowScope):
    """Returns an object with the optimizer's state and arithmetic that assigns to the scope."""

    class StandIn(type(optimizer)):  # type: ignore[misc]
        def assign(self, variable, value):
            scope.change(variable, value)

        def assign_add(self, variable, value):
            scope.add(variable, tf.cast(value, variable.dtype))

        def assign_sub(self, variable, value):
            scope.add(variable, -tf.cast(value, variable.dtype))

        def _var_key(self, variable):
            return compat.optimizer_key(optimizer, variable)

    stand_in = object.__new__(StandIn)
    stand_in.__dict__.update(vars(optimizer))
    stand_in.__dict__.pop("update_step", None)  # A fused rule would write whole variables.
    return stand_in
