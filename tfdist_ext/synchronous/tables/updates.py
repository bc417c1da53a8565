"""Applies gradients when some tables are sharded over workers.

The optimizer sees each worker's shards as ordinary variables. Only gradient norms and the finiteness check of loss
scaling need the other workers.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.collectives import local
from tfdist_ext.collectives.host_ops import HostCollectives
from tfdist_ext.keras_seams import known_code, optimizers
from tfdist_ext.sharding import row_update, sparse_gradients
from tfdist_ext.sharding.sparse_gradients import values_of, with_values
from tfdist_ext.sharding.variable import locate, rows_of_shard
from tfdist_ext.synchronous.tables import routing
from tfdist_ext.synchronous.tables.variable import WorkerShardedVariable, over_workers


def sum_on_owners(
    tables: Sequence[WorkerShardedVariable], per_replica: Sequence[Sequence[Any]]
) -> list[tf.IndexedSlices]:
    """Returns the gradients of this worker's shards, given the local replicas' gradients of the whole tables."""
    inputs, specs, host = [], [], tables[0].host
    for table, values in zip(tables, per_replica, strict=True):
        gradient = sparse_gradients.summed(local.sum_replicas(values))
        is_sparse = isinstance(gradient, tf.IndexedSlices)
        inputs += [values_of(gradient), gradient.indices if is_sparse else tf.range(table.shape[0])]
        specs += [tf.TensorSpec([None, table.shape[1]], gradient.dtype), tf.TensorSpec([None], tf.int64)]
    send = functools.partial(routing.send_gradients, host.group, [table.layout for table in tables])
    received = host.call(send, inputs, specs)
    return list(map(_of_shard, tables, received[::2], received[1::2]))


def own_part(variable: keras.Variable, gradient: Any) -> Any:
    """Returns this worker's part of a gradient that is the same on all workers."""
    if (table := over_workers(variable)) is None:
        return sparse_gradients.summed(gradient) if sparse_gradients.is_summed(variable) else gradient
    if not isinstance(gradient, tf.IndexedSlices):
        return rows_of_shard(gradient, table.layout, table.host.group.rank)
    owners, rows = locate(table.layout, gradient.indices)
    is_own = owners == table.host.group.rank
    return _of_shard(table, gradient.values[is_own], rows[is_own])


def _of_shard(table: WorkerShardedVariable, values: tf.Tensor, rows: tf.Tensor) -> tf.IndexedSlices:
    return sparse_gradients.summed(
        tf.IndexedSlices(values, rows, tf.constant(table.shard.shape.as_list(), tf.int64))
    )


def apply(
    optimizer: keras.Optimizer, gradients: Sequence[Any], variables: Sequence[Any], method: str
) -> None:
    """Like `optimizers.apply`, where the gradient of a sharded table is that of this worker's shard."""
    is_scaled = isinstance(optimizer, keras.optimizers.LossScaleOptimizer)
    inner = optimizer.inner_optimizer if is_scaled else optimizer
    state = [*variables, *compat.variables_of(inner), *optimizer.variables]
    sharded = {id(v): (v, table) for v in state if (table := over_workers(v)) is not None}
    if not sharded:
        return optimizers.apply(optimizer, gradients, variables, method)
    _, first = next(iter(sharded.values()))
    host = first.host
    _check_optimizer(inner, [variable for variable in variables if id(variable) in sharded])
    sparse_gradients.report_dense_updates(inner, gradients, variables)
    clipped = [v for v in variables if not (isinstance(v, keras.Variable) and v.overwrite_with_gradient)]
    positions = [index for index, variable in enumerate(clipped) if id(variable) in sharded]
    with contextlib.ExitStack() as stack:
        for variable, table in sharded.values():
            stack.enter_context(compat.stored_in(variable, table.shard))
        if positions and (inner.clipnorm or inner.global_clipnorm):
            stack.enter_context(compat.clipping_by(inner, functools.partial(_clip_by_norm, host, positions)))
        if is_scaled:
            check = functools.partial(_is_finite_everywhere, host, optimizer.check_finite)
            stack.enter_context(compat.replaced(optimizer, check_finite=check))
        stack.enter_context(host.after_earlier_collectives())
        optimizers.apply(optimizer, gradients, variables, method)
    # Collectives in the optimizer's branches are ordered by the variables that those branches write.
    host.continue_after(tf.reduce_sum(first.shard.read_value()[:1]))


def _check_optimizer(optimizer: keras.Optimizer, tables: Sequence[keras.Variable]) -> None:
    kind = type(optimizer)
    for table in tables:
        has_known_rule = known_code.is_known(kind.update_step) or sparse_gradients.is_lazy(table)
        has_known_steps = known_code.is_known(kind.apply) and known_code.is_known(kind.apply_gradients)
        if isinstance(optimizer, row_update.NOT_ELEMENTWISE) or not (has_known_rule and has_known_steps):
            raise NotImplementedError(
                f"`{kind.__name__}` may use norms of whole variables, so it cannot update `{table.path}`, which is "
                "sharded over workers. Use an elementwise Keras optimizer such as Adagrad or Adam. For a custom "
                "`update_step` that treats rows independently, pass `lazy=True` to the layer."
            )


def _is_finite_everywhere(
    host: HostCollectives, check: Callable[[Any], tf.Tensor], gradients: Sequence[Any]
) -> tf.Tensor:
    (count,) = host.sum([tf.cast(~check(list(map(values_of, gradients))), tf.int32)], "embeddings/overflow")
    return count == 0


def _clip_by_norm(
    host: HostCollectives,
    positions: Sequence[int],
    clip: Callable[[list[Any]], list[Any]],
    gradients: Sequence[Any],
) -> list[Any]:
    """Lets the norm of each sharded gradient stand in for it, and scales the gradient as `clip` scales the norm."""
    squares = [tf.reduce_sum(tf.square(values_of(gradients[index])))[None] for index in positions]
    norms = dict(zip(positions, map(tf.sqrt, host.sum(squares, "embeddings/norms")), strict=True))
    results = clip([norms.get(index, gradient) for index, gradient in enumerate(gradients)])
    for index, norm in norms.items():
        factor = tf.math.divide_no_nan(results[index], norm)
        results[index] = with_values(gradients[index], values_of(gradients[index]) * factor)
    return results
