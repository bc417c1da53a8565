"""Runs an optimizer's update rule on the shards of a variable, or only on the rows that a step touched.

The optimizer's own `update_step` runs on plain tensors: the shard or the rows, and the same part of its slots. One that
computes with norms of whole variables gets all shards at once, on the task of the first one. Of the optimizer's
arithmetic, only the weight decay of shards is repeated here, because Keras assigns whole variables.
"""

from __future__ import annotations

import contextlib
import functools

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import sparse_gradients, stacked_update
from tfdist_ext._src.sharding.sparse_gradients import updates_rows_only
from tfdist_ext._src.sharding.variable import is_sharded, shards_of

# They use norms or factors over the whole variable, which a shard does not see.
NOT_ELEMENTWISE = tuple(
    getattr(keras.optimizers, name)
    for name in ("Adafactor", "Lamb", "Muon")
    if hasattr(keras.optimizers, name)
)
# Its rule keeps `momentum.value` as the old momentum, which on one device is the variable and shows the new one.
_READS_THROUGH_ALIAS = vars(keras.optimizers).get("ScheduleFreeAdamW", ())


@contextlib.contextmanager
def updating_shards_and_rows(
    optimizer, gradients_of, has_distinct_rows: bool = False, try_update=lambda *_: False
):
    """Lets `optimizer.apply` handle sharded variables and touched rows.

    Args:
        optimizer: Keras optimizer; of a `LossScaleOptimizer` the inner one.
        gradients_of: Function of a Keras variable and of the gradient that reached the update step; returns one
            gradient for each shard, with local rows.
        has_distinct_rows: Whether no sparse gradient repeats a row, which allows faster writes.
        try_update: Takes the optimizer, a sparse `Target` and the learning rate. Returns whether it has applied it.
    """

    def update(original, gradients, variables, learning_rate):
        vectors = stacked_update.stackable_vectors(optimizer, gradients, variables)
        in_parts, usual, with_rows = [], [], list(vectors.values())
        for position, (gradient, variable) in enumerate(zip(gradients, variables, strict=True)):
            if position in vectors:
                continue
            by_rows = isinstance(gradient, tf.IndexedSlices) and updates_rows_only(optimizer, variable)
            if is_sharded(variable) or by_rows:
                if by_rows:
                    _check_elementwise(optimizer, variable)
                if is_sharded(variable) and isinstance(optimizer, _READS_THROUGH_ALIAS):
                    raise ValueError(
                        f"`{type(optimizer).__name__}` would update the shards of `{variable.path}` differently from "
                        "one device. Use another optimizer, or do not shard the variable."
                    )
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
                target = stacked_update.Target(variable, index, part)
                if not by_rows:
                    stacked_update.update_shard(optimizer, target, learning_rate)
                elif not try_update(optimizer, target, learning_rate):
                    with_rows.append(target)
        stacked_update.update_rows(optimizer, with_rows, learning_rate, has_distinct_rows)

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


def _update_whole(optimizer, variable, gradient, learning_rate):
    """Runs `update_step` on all shards as one tensor, and writes the outcome back."""
    with tf.device(shards_of(variable)[0].device):
        scope = stacked_update.WholeScope(lambda kept: tf.convert_to_tensor(compat.stored(kept)))
        stacked_update.run_rule(optimizer, scope, tf.convert_to_tensor(gradient), variable, learning_rate)
        for kept, value in scope.changed.values():
            compat.stored(kept).assign(value)
