"""Applies summed gradients, also when some variables or optimizer slots are sharded over workers.

The optimizer sees each worker's shards as ordinary variables. Only gradient norms and the finiteness check of loss
scaling need the other workers.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.collectives import local
from tfdist_ext.collectives.host_ops import HostCollectives
from tfdist_ext.keras_seams import known_code
from tfdist_ext.sharding import exchange, row_update, slots, sparse_gradients
from tfdist_ext.sharding.dynamic.table import table_of
from tfdist_ext.sharding.partition import Partition
from tfdist_ext.sharding.sparse_gradients import values_of, with_values
from tfdist_ext.step.capture import Application
from tfdist_ext.synchronous import sharded_optimizer
from tfdist_ext.synchronous.gradients import gpu_update
from tfdist_ext.synchronous.tables.variable import over_workers, table_over_workers


def own_part(variable: keras.Variable, gradient: Any) -> Any:
    """Returns this worker's part of a gradient that is the same on all workers."""
    if (table := over_workers(variable)) is None or table.is_fully_sharded:
        is_summed = isinstance(gradient, tf.IndexedSlices) and sparse_gradients.is_summed(variable)
        return local.sum_rows_in_order(gradient) if is_summed else gradient
    dynamic = table_of(variable)
    return sparse_gradients.summed(dynamic.split(gradient)[0] if dynamic else table.partition.take(gradient))


def apply(
    optimizer: keras.Optimizer, gradients: Sequence[Any], variables: Sequence[Any], method: str
) -> None:
    """Like `optimizers.apply`, where the gradient of a sharded variable is that of this worker's shard."""
    inners, plan = compat.innermost_optimizers(optimizer), sharded_optimizer.plan_of(optimizer)
    state = [*variables, *(v for inner in inners for v in (*compat.variables_of(inner), *inner.variables))]
    sharded = {id(v): (v, stored) for v in state if (stored := over_workers(v)) is not None}
    if not sharded and not plan:
        return gpu_update.apply(optimizer, _final(gradients, variables), variables, method)
    partitions = {key: stored.partition for key, (_, stored) in sharded.items()}
    partitions |= {key: assignment.slots for key, assignment in plan.items()}
    gathered = {key for key, (_, stored) in sharded.items() if stored.is_fully_sharded}
    world = tf.distribute.get_strategy().extended.groups.world
    updated = {inner: _updated_by(inner, variables) for inner in inners}
    for inner in inners:
        _check_optimizer(optimizer, inner, updated[inner], partitions, gathered)
    sparse_gradients.report_dense_updates(optimizer, gradients, variables)
    parts = sharded_optimizer.partitions_of(optimizer, variables)
    gradients = _final(list(map(sharded_optimizer.own_gradient, gradients, parts)), variables)
    # Moving averages also cover the variables without a gradient.
    keys = plan if any(inner.use_ema for inner in inners) else [id(v) for v in variables if id(v) in plan]
    with contextlib.ExitStack() as stack:
        for variable, stored in sharded.values():
            stack.enter_context(compat.stored_in(variable, stored.shard))
        stack.enter_context(sharded_optimizer.updating_parts([plan[key] for key in keys]))
        for inner in inners:
            _adapt(stack, inner, updated[inner], partitions, gathered)
        if isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
            check = functools.partial(_is_finite_everywhere, world, optimizer.check_finite)
            stack.enter_context(compat.replaced(optimizer, check_finite=check))
        with world.after_earlier_collectives():
            gpu_update.apply(optimizer, gradients, variables, method)
        # Collectives in the optimizer's branches are ordered by the variables that those branches write.
        for first in (own[0] for own in updated.values() if own):
            world.continue_after(tf.reduce_sum(tf.reshape(first, [-1])[:1]))
    for inner in inners:
        _share_factored_slots(inner, updated[inner], partitions)


def apply_if(condition: tf.Tensor | None, call: Application, gradients: Sequence[Any]) -> None:
    """Like `apply`, for a call that the step makes only if a condition holds; None means always."""
    run = functools.partial(apply, call.optimizer, gradients, call.variables, call.method)
    if condition is None:
        run()
    else:
        tf.cond(condition, run, lambda: None)


def _final(gradients: Sequence[Any], variables: Sequence[Any]) -> Sequence[Any]:
    for feature in tf.distribute.get_strategy().extended.features:
        gradients = feature.final_gradients(gradients, variables)
    return gradients


def _updated_by(optimizer: keras.Optimizer, variables: Sequence[Any]) -> list[Any]:
    """Returns the variables whose gradients reach an innermost optimizer's clipping and update rule."""
    known = {compat.variable_key(optimizer, variable) for variable in compat.variables_of(optimizer)}
    own = [variable for variable in variables if compat.variable_key(optimizer, variable) in known]
    return [v for v in own if not (isinstance(v, keras.Variable) and v.overwrite_with_gradient)]


def _adapt(
    stack: contextlib.ExitStack,
    optimizer: keras.Optimizer,
    variables: Sequence[Any],
    partitions: Mapping[int, Partition],
    gathered: Container[int],
) -> None:
    """Makes an optimizer clip and constrain whole variables, and skip those of which this worker has nothing."""
    hosts = {index: partitions[id(v)].host for index, v in enumerate(variables) if id(v) in partitions}
    if hosts and (optimizer.clipnorm or optimizer.global_clipnorm):
        stack.enter_context(compat.clipping_by(optimizer, functools.partial(_clip_by_norm, hosts)))
    for variable in (variables[index] for index in hosts if variables[index].constraint is not None):
        if id(variable) in gathered:
            whole = functools.partial(_constrain_whole, variable.constraint, partitions[id(variable)])
            stack.enter_context(compat.constrained_by(variable, whole))
        elif not all(variable.shape):
            stack.enter_context(compat.constrained_by(variable, None))
    if not sharded_optimizer.is_elementwise(optimizer):
        rule = optimizer.update_step
        stack.enter_context(
            compat.replaced(
                optimizer, update_step=lambda g, v, rate: rule(g, v, rate) if all(v.shape) else None
            )
        )


def _constrain_whole(constraint: Callable[[Any], tf.Tensor], partition: Partition, part: Any) -> tf.Tensor:
    (whole,) = exchange.all_gather([tf.convert_to_tensor(part)], [partition], "optimizer/constraint")
    return partition.take(constraint(whole))


def _share_factored_slots(
    optimizer: keras.Optimizer, variables: Sequence[Any], partitions: Mapping[int, Partition]
) -> None:
    """Copies the small unsharded slots of each variable from the worker that has updated them."""
    owned = [
        (slot, Partition.owned_by(partition.host, partition.owner, slot.shape[0]))
        for variable in variables
        if (partition := partitions.get(id(variable))) and partition.owner is not None
        for slot in compat.factored_slots(optimizer, variable)
    ]
    for host in dict.fromkeys(partition.host for _, partition in owned):
        factors, parts = zip(*(pair for pair in owned if pair[1].host is host), strict=True)
        own = list(map(Partition.take, parts, map(tf.convert_to_tensor, factors)))
        for slot, value in zip(factors, exchange.all_gather(own, parts, "optimizer/factors"), strict=True):
            slot.assign(value)


def _overrides_apply(kind: type[keras.Optimizer]) -> bool:
    return not (known_code.is_known(kind.apply) and known_code.is_known(kind.apply_gradients))


def _check_optimizer(
    outer: keras.Optimizer,
    optimizer: keras.Optimizer,
    variables: Sequence[Any],
    partitions: Mapping[int, Partition],
    gathered: Container[int],
) -> None:
    overrides_scaling = isinstance(outer, keras.optimizers.LossScaleOptimizer) and _overrides_apply(
        type(outer)
    )
    kind = type(outer if overrides_scaling else optimizer)
    has_known_steps = not (_overrides_apply(kind) or compat.overrides_update_loop(optimizer))
    for variable in (variable for variable in variables if id(variable) in partitions):
        is_by_rows = sparse_gradients.is_lazy(variable) and not isinstance(
            optimizer, row_update.NOT_ELEMENTWISE
        )
        is_whole = partitions[id(variable)].owner is not None
        if not (has_known_steps and (is_whole or is_by_rows or sharded_optimizer.is_elementwise(optimizer))):
            lazy = (
                " For a custom `update_step` that treats rows independently, pass `lazy=True` to the layer."
            )
            raise NotImplementedError(
                f"`{kind.__name__}` may use norms of whole variables, so it cannot update `{variable.path}`, whose "
                "update is sharded over workers. Use an elementwise Keras optimizer such as Adagrad or Adam."
                + ("" if table_over_workers(variable) is None else lazy)
                + (" Or replace `shard_weights` with `shard_optimizer`." if id(variable) in gathered else "")
            )
        if partitions[id(variable)].axis and sparse_gradients.is_row_wise(optimizer, variable):
            raise NotImplementedError(
                f"`{kind.__name__}` needs whole rows, but `shard_weights` has divided `{variable.path}` by columns. "
                "Use `tfdist_ext.layers.ShardedEmbedding`, which `shard_weights` does not divide."
            )
        if table_over_workers(variable) is not None:
            slots.check_layouts(optimizer, variable)
    if not known_code.is_known(kind.update_step) and any(p.owner is not None for p in partitions.values()):
        paths = [v.path for v in compat.variables_of(optimizer) if isinstance(v, keras.Variable)]
        known = ("iteration", "learning_rate", *(f"{path.replace('/', '_')}_" for path in paths))
        if other := [v.path for v in optimizer.variables if not v.name.startswith(known)]:
            raise NotImplementedError(
                f"`{kind.__name__}` cannot be sharded over workers, because its state `{other[0]}` belongs to no "
                "variable. Create all of its state with `add_variable_from_reference`."
            )


def _is_finite_everywhere(
    host: HostCollectives, check: Callable[[Any], tf.Tensor], gradients: Sequence[Any]
) -> tf.Tensor:
    (count,) = host.sum([tf.cast(~check(list(map(values_of, gradients))), tf.int32)], "optimizer/overflow")
    return count == 0


def _clip_by_norm(
    hosts: Mapping[int, HostCollectives],
    clip: Callable[[list[Any]], list[Any]],
    gradients: Sequence[Any],
) -> list[Any]:
    """Lets the norm of each sharded gradient stand in for it, and scales the gradient as `clip` scales the norm."""
    norms: dict[int, tf.Tensor] = {}
    for host in dict.fromkeys(hosts.values()):
        positions = [index for index in hosts if hosts[index] is host]
        squares = [tf.reduce_sum(tf.square(values_of(gradients[index])))[None] for index in positions]
        norms.update(zip(positions, map(tf.sqrt, host.sum(squares, "optimizer/norms")), strict=True))
    results = clip([norms.get(index, gradient) for index, gradient in enumerate(gradients)])
    for index, norm in norms.items():
        factor = tf.math.divide_no_nan(results[index], norm)
        results[index] = with_values(gradients[index], values_of(gradients[index]) * factor)
    return results
