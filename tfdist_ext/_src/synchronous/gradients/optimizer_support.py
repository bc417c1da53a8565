"""Checks that an optimizer can update parts of variables, and adapts its clipping and constraints to them."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.sharding import row_update, sparse_gradients
from tfdist_ext._src.sharding.partition import Partition
from tfdist_ext._src.sharding.sparse_gradients import values_of, with_values
from tfdist_ext._src.sharding.storage import Storage
from tfdist_ext._src.step.keras import known_code
from tfdist_ext._src.synchronous.sharded_optimizer import is_elementwise


def divided(storages: Sequence[Storage]) -> Iterator[tuple[Storage, Partition]]:
    """Yields the storages whose update workers divide, each with its partition."""
    return ((one, one.update_partition) for one in storages if one.update_partition is not None)


def check(outer: keras.Optimizer, optimizer: keras.Optimizer, storages: Sequence[Storage]) -> None:
    """Raises `NotImplementedError` unless an innermost optimizer of `outer` can update the parts of variables."""
    scales_loss = isinstance(outer, keras.optimizers.LossScaleOptimizer)
    kind = type(outer if scales_loss and _overrides_apply(type(outer)) else optimizer)
    has_known_steps = not (_overrides_apply(kind) or compat.overrides_update_loop(optimizer))
    may_update_rows = not isinstance(optimizer, row_update.NOT_ELEMENTWISE)
    for storage, partition in divided(storages):
        if not isinstance(variable := storage.variable, keras.Variable):
            raise TypeError(
                f"`{variable.name}` is sharded over workers. Pass the Keras variable to the optimizer, not its `value`."
            )
        is_by_rows = may_update_rows and sparse_gradients.is_lazy(variable)
        if not (has_known_steps and (partition.owner is not None or is_by_rows or is_elementwise(optimizer))):
            message = (
                f"`{kind.__name__}` may use norms of whole variables, so it cannot update `{variable.path}`, whose "
                "update is sharded over workers. Use an elementwise Keras optimizer such as Adagrad or Adam."
            )
            raise NotImplementedError(f"{message} {storage.optimizer_advice}".rstrip())
        if partition.axis and sparse_gradients.is_row_wise(optimizer, variable):
            raise NotImplementedError(
                f"`{kind.__name__}` needs whole rows, but `shard_weights` has divided `{variable.path}` by columns. "
                "Use `tfdist_ext.layers.ShardedEmbedding`, which `shard_weights` does not divide."
            )
        storage.check_optimizer(optimizer)


def check_state(optimizer: keras.Optimizer) -> None:
    """Raises `NotImplementedError` for state that would differ between workers that update different variables."""
    if known_code.is_known(type(optimizer).update_step):
        return
    paths = [v.path for v in compat.variables_of(optimizer) if isinstance(v, keras.Variable)]
    known = ("iteration", "learning_rate", *(f"{path.replace('/', '_')}_" for path in paths))
    if other := [v.path for v in optimizer.variables if not v.name.startswith(known)]:
        raise NotImplementedError(
            f"`{type(optimizer).__name__}` cannot be sharded over workers, because its state `{other[0]}` belongs to "
            "no variable. Create all of its state with `add_variable_from_reference`."
        )


def _overrides_apply(kind: type[keras.Optimizer]) -> bool:
    return not (known_code.is_known(kind.apply) and known_code.is_known(kind.apply_gradients))


@contextlib.contextmanager
def adapted(
    optimizer: keras.Optimizer,
    storages: Sequence[Storage],
    squared_norm: Callable[[keras.Variable], tf.Tensor | None],
    note: Callable[[keras.Variable, tf.Tensor], None],
) -> Iterator[None]:
    """Makes an optimizer clip and constrain whole variables, and skip those of which this worker has nothing.

    Args:
        optimizer: An innermost optimizer.
        storages: Those of the variables whose gradients reach its clipping, in their order.
        squared_norm: Returns the squared norm of a variable's whole gradient if it is known, else None.
        note: Receives the squared norms that were unknown.
    """
    partitions = (storage.update_partition for storage in storages)
    hosts = {index: partition.host for index, partition in enumerate(partitions) if partition is not None}
    with contextlib.ExitStack() as stack:
        if hosts and (optimizer.clipnorm or optimizer.global_clipnorm):
            clip = functools.partial(_clip_by_norm, hosts, [s.variable for s in storages], squared_norm, note)
            stack.enter_context(compat.clipping_by(optimizer, clip))
        for storage, _ in divided(storages):
            if storage.variable.constraint is not None:
                stack.enter_context(storage.constraining_part())
        if not is_elementwise(optimizer):
            rule = optimizer.update_step
            stack.enter_context(
                compat.replaced(
                    optimizer, update_step=lambda g, v, rate: rule(g, v, rate) if all(v.shape) else None
                )
            )
        yield


def _clip_by_norm(
    hosts: Mapping[int, HostCollectives],
    variables: Sequence[keras.Variable],
    squared_norm: Callable[[keras.Variable], tf.Tensor | None],
    note: Callable[[keras.Variable, tf.Tensor], None],
    clip: Callable[[list[Any]], list[Any]],
    gradients: Sequence[Any],
) -> list[Any]:
    """Lets the norm of each sharded gradient stand in for it, and scales the gradient as `clip` scales the norm."""
    known = {index: square for index in hosts if (square := squared_norm(variables[index])) is not None}
    norms = {index: tf.sqrt(tf.cast(square, gradients[index].dtype)) for index, square in known.items()}
    for host in dict.fromkeys(hosts[index] for index in hosts if index not in known):
        positions = [index for index in hosts if hosts[index] is host and index not in known]
        squares = [tf.reduce_sum(tf.square(values_of(gradients[index])))[None] for index in positions]
        for index, square in zip(positions, host.sum(squares, "optimizer/norms"), strict=True):
            note(variables[index], square)
            norms[index] = tf.sqrt(square)
    results = clip([norms.get(index, gradient) for index, gradient in enumerate(gradients)])
    for index, norm in norms.items():
        factor = tf.math.divide_no_nan(results[index], norm)
        results[index] = with_values(gradients[index], values_of(gradients[index]) * factor)
    return results
