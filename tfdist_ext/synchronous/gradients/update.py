"""Applies summed gradients, also when some variables or optimizer slots are sharded over workers.

The optimizer sees each worker's shards as ordinary variables. Only gradient norms and the finiteness check of loss
scaling need the other workers.
"""

from __future__ import annotations

import collections
import contextlib
import contextvars
import dataclasses
import functools
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.collectives import local
from tfdist_ext.collectives.host_ops import HostCollectives
from tfdist_ext.keras_seams import known_code
from tfdist_ext.sharding import exchange, row_update, slots, sparse_gradients
from tfdist_ext.sharding.dynamic.table import table_of
from tfdist_ext.sharding.layout import RowLayout
from tfdist_ext.sharding.partition import Partition
from tfdist_ext.sharding.sparse_gradients import values_of, with_values
from tfdist_ext.step.capture import Application
from tfdist_ext.synchronous import local_devices, sharded_optimizer
from tfdist_ext.synchronous.gradients import gpu_update
from tfdist_ext.synchronous.gradients.totals import Clipped, Totals
from tfdist_ext.synchronous.steps import xla
from tfdist_ext.synchronous.tables.variable import local_part, over_workers, table_over_workers


def own_part(variable: keras.Variable, gradient: Any) -> Any:
    """Returns this worker's part of a gradient that is the same on all workers."""
    if (table := over_workers(variable)) is None or table.is_fully_sharded:
        is_summed = isinstance(gradient, tf.IndexedSlices) and sparse_gradients.is_summed(variable)
        return local.sum_rows_in_order(gradient) if is_summed else gradient
    dynamic = table_of(variable)
    return sparse_gradients.summed(dynamic.split(gradient)[0] if dynamic else table.partition.take(gradient))


class _Call(NamedTuple):
    """One replica's call of an optimizer."""

    optimizer: keras.Optimizer
    gradients: Sequence[Any]
    variables: Sequence[Any]
    method: str
    condition: tf.Tensor | None


# Calls a function with the index of each local replica, in the context in which that replica is updated.
_Each = Callable[[Callable[[int], Any]], list[Any]]
_collected: contextvars.ContextVar[list[_Call] | None] = contextvars.ContextVar("collected", default=None)


def apply(
    optimizer: keras.Optimizer, gradients: Sequence[Any], variables: Sequence[Any], method: str
) -> None:
    """Like `optimizers.apply`, where the gradient of a sharded variable is that of this worker's shard."""
    _submit(_Call(optimizer, gradients, variables, method, None))


def apply_if(condition: tf.Tensor | None, call: Application, gradients: Sequence[Any]) -> None:
    """Like `apply`, for a call that the step makes only if a condition holds; None means always."""
    _submit(_Call(call.optimizer, gradients, call.variables, call.method, condition))


@contextlib.contextmanager
def applying_together(each: _Each) -> Iterator[None]:
    """Runs the calls of `apply`, which each local replica makes once or never, as one update when the block ends.

    A collective needs all of its local devices at once, so one replica's update cannot precede that of the next.
    """
    calls: list[_Call] = []
    token = _collected.set(calls)
    try:
        yield
    finally:
        _collected.reset(token)
    if calls:
        _run(calls, each)


def _submit(call: _Call) -> None:
    if (calls := _collected.get()) is None:
        _run([call], lambda function: [function(0)])
    else:
        calls.append(call)


def _run(calls: Sequence[_Call], each: _Each) -> None:
    optimizer, _, variables, method, condition = calls[0]

    def run() -> None:
        _Update(optimizer, variables, method, each).run([call.gradients for call in calls])

    if condition is None:
        run()
    else:
        tf.cond(condition, run, lambda: None)


class _Update:
    """One call of an optimizer, on the replicas that `each` visits."""

    def __init__(self, optimizer: keras.Optimizer, variables: Sequence[Any], method: str, each: _Each):
        self._optimizer, self._variables, self._method, self._each = optimizer, variables, method, each
        self._extended = tf.distribute.get_strategy().extended
        inners, self._plan = compat.innermost_optimizers(optimizer), sharded_optimizer.plan_of(optimizer)
        state = [
            *variables,
            *(v for inner in inners for v in (*compat.variables_of(inner), *inner.variables)),
        ]
        self._sharded = {id(v): (v, stored) for v in state if (stored := over_workers(v)) is not None}
        self._partitions = {key: stored.partition for key, (_, stored) in self._sharded.items()}
        self._partitions |= {key: assignment.slots for key, assignment in self._plan.items()}
        self._gathered = {key for key, (_, stored) in self._sharded.items() if stored.is_fully_sharded}
        self._updated = {inner: _updated_by(inner, variables) for inner in inners if self._partitions}
        # Moving averages also cover the variables without a gradient.
        has_averages = any(inner.use_ema for inner in inners)
        keys = self._plan if has_averages else [id(v) for v in variables if id(v) in self._plan]
        self._assignments = [self._plan[key] for key in keys if self._plan[key].local.layout.num_rows]

    def run(self, gradients: Sequence[Sequence[Any]]) -> None:
        """Applies the gradients of each replica."""
        optimizer, variables, each = self._optimizer, self._variables, self._each
        if not self._partitions:
            each(
                lambda i: gpu_update.apply(
                    optimizer, _final(gradients[i], variables), variables, self._method
                )
            )
            return
        for inner, own in self._updated.items():
            _check_optimizer(optimizer, inner, own, self._partitions, self._gathered)
        sparse_gradients.report_dense_updates(optimizer, gradients[0], variables)
        totals = Totals(optimizer, self._clipped_ahead(), self._extended.groups.world)
        prepared, before, vectors = zip(*each(lambda i: self._prepare(i, gradients[i], totals)), strict=True)
        sums = totals.sum(vectors)
        parts = each(lambda i: self._update(i, prepared[i], before[i], totals, sums[i]))
        self._share(
            [one.variable for one in self._assignments], parts, [one.local for one in self._assignments]
        )
        self._share_factored_slots()

    def _clipped(self) -> list[Clipped]:
        return [
            Clipped(variable, inner, self._partitions[id(variable)].host)
            for inner, variables in self._updated.items()
            for variable in variables
            if id(variable) in self._partitions and (inner.clipnorm or inner.global_clipnorm)
        ]

    def _clipped_ahead(self) -> list[Clipped]:
        """On CPUs and for tables, the optimizer sums the norms when it needs them."""
        if not local_devices.num_gpus_among(self._extended.worker_devices):
            return []
        return [one for one in self._clipped() if table_over_workers(one.variable) is None]

    @contextlib.contextmanager
    def _showing_shards(self, replica: int) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for variable, stored in self._sharded.values():
                stack.enter_context(
                    compat.stored_in(variable, stored.variables[stored.partition.on(replica).local])
                )
            yield

    def _prepare(
        self, replica: int, gradients: Sequence[Any], totals: Totals
    ) -> tuple[Sequence[Any], list[tf.Tensor], list[tf.Tensor]]:
        """Returns a replica's parts of the gradients and of the variables, and its terms of the totals."""
        partitions = sharded_optimizer.partitions_of(self._optimizer, self._variables)
        partitions = [partition and partition.on(replica) for partition in partitions]
        gradients = _final(list(map(sharded_optimizer.own_gradient, gradients, partitions)), self._variables)
        by_variable = dict(zip(map(id, self._variables), gradients, strict=True))
        read_parts = functools.partial(sharded_optimizer.current_parts, self._assignments, replica)
        with self._showing_shards(replica):
            parts = xla.compiled_commit(read_parts) if self._assignments else []
            return gradients, parts, totals.of_parts(by_variable)

    def _update(
        self,
        replica: int,
        gradients: Sequence[Any],
        parts: Sequence[tf.Tensor],
        totals: Totals,
        sums: Sequence[tf.Tensor],
    ) -> list[tf.Tensor]:
        """Runs the optimizer on a replica, and returns its new parts."""
        optimizer, world = self._optimizer, self._extended.groups.world
        communicates = len(self._clipped()) > len(self._clipped_ahead())
        communicates |= any(id(v) in self._gathered and v.constraint is not None for v in self._variables)
        with contextlib.ExitStack() as stack:
            stack.enter_context(self._showing_shards(replica))
            temporaries = stack.enter_context(sharded_optimizer.updating_parts(self._assignments, parts))
            for inner, own in self._updated.items():
                squared_norm = functools.partial(totals.squared_norm, sums)
                _adapt(stack, inner, own, self._partitions, self._gathered, squared_norm)
            if isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
                stack.enter_context(compat.replaced(optimizer, check_finite=lambda _: totals.is_finite(sums)))
            with world.after_earlier_collectives():
                gpu_update.apply(optimizer, gradients, self._variables, self._method)
            # Collectives in the optimizer's branches are ordered by the variables that those branches write.
            for first in (own[0] for own in self._updated.values() if own and communicates):
                world.continue_after(tf.reduce_sum(tf.reshape(first, [-1])[:1]))
            return [temporary.read_value() for temporary in temporaries]

    def _share(
        self,
        variables: Sequence[keras.Variable],
        parts: Sequence[Sequence[tf.Tensor]],
        partitions: Sequence[Partition],
        name: str = "weights",
    ) -> None:
        """Assigns to the variables of all replicas what is gathered from the parts of each."""

        def assign(replica: int) -> None:
            for variable, value in zip(variables, wholes[replica], strict=True):
                compat.current_component(local_part(compat.stored(variable))).assign(value, read_value=False)

        if variables:
            wholes = exchange.all_gather_to_replicas(parts, partitions, self._extended.worker_devices, name)
            self._each(assign)

    def _share_factored_slots(self) -> None:
        """Copies the small unsharded slots of each variable from the device that has updated them."""
        owned: dict[HostCollectives, list[tuple[keras.Variable, Partition]]] = collections.defaultdict(list)
        for inner, variables in self._updated.items():
            for variable in variables:
                if (partition := self._partitions.get(id(variable))) and (
                    owner := partition.owner
                ) is not None:
                    for slot in compat.factored_slots(inner, variable):
                        layout = RowLayout(len(partition.layout.shard_sizes), [(owner, slot.shape[0])])
                        owned[partition.host].append(
                            (slot, dataclasses.replace(partition, layout=layout, axis=0))
                        )

        def parts_of(pairs: Sequence[tuple[keras.Variable, Partition]], replica: int) -> list[tf.Tensor]:
            return [partition.on(replica).take(tf.convert_to_tensor(slot)) for slot, partition in pairs]

        for pairs in owned.values():
            factors, partitions = zip(*pairs, strict=True)
            self._share(
                factors, self._each(functools.partial(parts_of, pairs)), partitions, "optimizer/factors"
            )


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
    squared_norm: Callable[[keras.Variable], tf.Tensor | None],
) -> None:
    """Makes an optimizer clip and constrain whole variables, and skip those of which this worker has nothing."""
    hosts = {index: partitions[id(v)].host for index, v in enumerate(variables) if id(v) in partitions}
    if hosts and (optimizer.clipnorm or optimizer.global_clipnorm):
        clip = functools.partial(_clip_by_norm, hosts, lambda index: squared_norm(variables[index]))
        stack.enter_context(compat.clipping_by(optimizer, clip))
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


def _clip_by_norm(
    hosts: Mapping[int, HostCollectives],
    squared_norm: Callable[[int], tf.Tensor | None],
    clip: Callable[[list[Any]], list[Any]],
    gradients: Sequence[Any],
) -> list[Any]:
    """Lets the norm of each sharded gradient stand in for it, and scales the gradient as `clip` scales the norm."""
    known = {index: square for index in hosts if (square := squared_norm(index)) is not None}
    norms = {index: tf.sqrt(tf.cast(square, gradients[index].dtype)) for index, square in known.items()}
    for host in dict.fromkeys(hosts[index] for index in hosts if index not in known):
        positions = [index for index in hosts if hosts[index] is host and index not in known]
        squares = [tf.reduce_sum(tf.square(values_of(gradients[index])))[None] for index in positions]
        norms.update(zip(positions, map(tf.sqrt, host.sum(squares, "optimizer/norms")), strict=True))
    results = clip([norms.get(index, gradient) for index, gradient in enumerate(gradients)])
    for index, norm in norms.items():
        factor = tf.math.divide_no_nan(results[index], norm)
        results[index] = with_values(gradients[index], values_of(gradients[index]) * factor)
    return results
