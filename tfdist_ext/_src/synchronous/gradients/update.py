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
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.sharding import exchange, sparse_gradients
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.partition import Partition
from tfdist_ext._src.sharding.storage import Storage, storage_of, storages_of
from tfdist_ext._src.step.capture import Application
from tfdist_ext._src.step.keras import float16_sums
from tfdist_ext._src.synchronous import local_devices
from tfdist_ext._src.synchronous.gradients import gpu_update, host_placement, optimizer_support
from tfdist_ext._src.synchronous.gradients.optimizer_support import divided
from tfdist_ext._src.synchronous.gradients.totals import Clipped, TableNorms, Totals
from tfdist_ext._src.synchronous.steps import xla


class _Call(NamedTuple):
    """One replica's call of an optimizer."""

    optimizer: keras.Optimizer
    gradients: Sequence[Any]
    variables: Sequence[Any]
    method: str
    condition: tf.Tensor | None


# Calls a function with the index of each local replica, in the context in which that replica is updated.
_Each = Callable[[Callable[[int], Any]], list[Any]]
_Divided = tuple[keras.Variable, Partition]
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
        inners = compat.innermost_optimizers(optimizer)
        state = (v for inner in inners for v in (*compat.variables_of(inner), *inner.variables))
        by_id = {id(one.variable): one for one in storages_of([*variables, *state], optimizer)}
        self._all, self._storages = list(by_id.values()), [by_id[id(variable)] for variable in variables]
        self._partitions = [partition for _, partition in divided(self._all)]
        self._updated = {inner: _updated_by(inner, self._storages) for inner in inners if self._partitions}
        self._on_host = [one for one, partition in divided(self._all) if partition.in_host_memory]
        self._has_gpus = local_devices.num_gpus_among(self._extended.worker_devices) > 0
        # Moving averages also cover the variables without a gradient.
        changed = self._all if any(inner.use_ema for inner in inners) else self._storages
        self._copied = [(one.variable, one.copy_partition) for one in changed if one.copy_partition]

    def run(self, gradients: Sequence[Sequence[Any]]) -> None:
        """Applies the gradients of each replica."""
        optimizer, variables, each = self._optimizer, self._variables, self._each
        if not self._partitions:
            each(lambda i: gpu_update.apply(optimizer, self._final(gradients[i]), variables, self._method))
            return
        for inner, own in self._updated.items():
            optimizer_support.check(optimizer, inner, own)
            if any(partition.owner is not None for partition in self._partitions):
                optimizer_support.check_state(inner)
        sparse_gradients.report_dense_updates(optimizer, gradients[0], variables)
        totals = Totals(optimizer, self._clipped_ahead(), self._extended.groups.world)
        prepared, before, vectors = zip(*each(lambda i: self._prepare(i, gradients[i], totals)), strict=True)
        sums = totals.sum(vectors)
        shared = [one for one in self._clipped() if one.storage.exchanges_rows and len(gradients) > 1]
        norms = TableNorms([one.storage for one in shared])
        parts = each(lambda i: self._update(i, prepared[i], before[i], totals, sums[i], norms))
        self._share(self._copied, parts, "weights")
        self._share_factored_slots()

    def _final(self, gradients: Sequence[Any]) -> Sequence[Any]:
        for feature in self._extended.features:
            gradients = feature.final_gradients(gradients, self._variables)
        return float16_sums.rounded(self._optimizer, gradients, self._variables)

    def _clipped(self) -> list[Clipped]:
        return [
            Clipped(storage, inner, partition.host)
            for inner, storages in self._updated.items()
            for storage, partition in divided(storages)
            if inner.clipnorm or inner.global_clipnorm
        ]

    def _clipped_ahead(self) -> list[Clipped]:
        """On CPUs and for tables, the optimizer sums the norms when it needs them."""
        if not self._has_gpus:
            return []
        return [one for one in self._clipped() if not one.storage.exchanges_rows]

    @contextlib.contextmanager
    def _showing_shards(self, replica: int, gradients: Sequence[Any]) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for storage in self._all:
                stack.enter_context(storage.showing_shard(replica))
            if self._on_host and self._has_gpus:
                shards = [compat.stored(storage.variable) for storage in self._on_host]
                pairs = zip(self._storages, gradients, strict=True)
                rows = [gradient for storage, gradient in pairs if storage.exchanges_rows]
                stack.enter_context(host_placement.following(shards, rows))
            yield

    def _prepare(
        self, replica: int, gradients: Sequence[Any], totals: Totals
    ) -> tuple[Sequence[Any], list[tf.Tensor], list[tf.Tensor]]:
        """Returns a replica's parts of the gradients and of the copied variables, and its terms of the totals."""

        def read_parts() -> list[tf.Tensor]:
            return [
                partition.on(replica).take(compat.current_component(compat.stored(variable)).read_value())
                for variable, partition in self._copied
            ]

        own = [one.part_of_sum(g, replica) for one, g in zip(self._storages, gradients, strict=True)]
        gradients = self._final(own)
        by_variable = dict(zip(map(id, self._variables), gradients, strict=True))
        with self._showing_shards(replica, gradients):
            parts = xla.compiled_commit(read_parts) if self._copied else []
            return gradients, parts, totals.of_parts(by_variable)

    def _update(
        self,
        replica: int,
        gradients: Sequence[Any],
        parts: Sequence[tf.Tensor],
        totals: Totals,
        sums: Sequence[tf.Tensor],
        norms: TableNorms,
    ) -> list[tf.Tensor]:
        """Runs the optimizer on a replica, and returns its new parts of the copied variables."""
        optimizer, world, copies = self._optimizer, self._extended.groups.world, []
        communicates = len(self._clipped()) > len(self._clipped_ahead())
        communicates |= any(storage.constraint_communicates for storage in self._storages)

        def squared_norm(variable: keras.Variable) -> tf.Tensor | None:
            ahead = totals.squared_norm(sums, variable)
            return norms.read(variable) if ahead is None and replica else ahead

        with contextlib.ExitStack() as stack:
            stack.enter_context(self._showing_shards(replica, gradients))
            if self._on_host:  # An XLA program runs on one device.
                stack.enter_context(xla.uncompiled_commit())
            for (variable, _), part in zip(self._copied, parts, strict=True):
                copies.append(compat.temporary_variable(part, stands_for=compat.stored(variable)))
                stack.enter_context(compat.stored_in(variable, copies[-1]))
            for inner, own in self._updated.items():
                stack.enter_context(optimizer_support.adapted(inner, own, squared_norm, norms.write))
            if isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
                stack.enter_context(compat.replaced(optimizer, check_finite=lambda _: totals.is_finite(sums)))
            with world.after_earlier_collectives():
                gpu_update.apply(optimizer, gradients, self._variables, self._method)
            # Collectives in the optimizer's branches are ordered by the variables that those branches write.
            for first in (own[0].variable for own in self._updated.values() if own and communicates):
                handle = compat.current_component(compat.stored(first)).handle
                world.continue_after(tf.raw_ops.VariableShape(input=handle))
            return [copy.read_value() for copy in copies]

    def _share(self, shared: Sequence[_Divided], parts: Sequence[Sequence[tf.Tensor]], name: str) -> None:
        """Assigns to the variables of all replicas what is gathered from the parts of each."""

        def assign(replica: int) -> None:
            for (variable, _), value in zip(shared, wholes[replica], strict=True):
                held = storage_of(compat.stored(variable)).local_part
                compat.current_component(held).assign(value, read_value=False)

        if shared:
            partitions = [partition for _, partition in shared]
            wholes = exchange.all_gather_to_replicas(parts, partitions, self._extended.worker_devices, name)
            self._each(assign)

    def _share_factored_slots(self) -> None:
        """Copies the small unsharded slots of each variable from the device that has updated them."""
        owned: dict[HostCollectives, list[_Divided]] = collections.defaultdict(list)
        for inner, storages in self._updated.items():
            for storage, partition in divided(storages):
                if partition.owner is None:
                    continue
                for slot in compat.factored_slots(inner, storage.variable):
                    layout = RowLayout(len(partition.layout.shard_sizes), [(partition.owner, slot.shape[0])])
                    owned[partition.host].append(
                        (slot, dataclasses.replace(partition, layout=layout, axis=0))
                    )

        def parts_of(pairs: Sequence[_Divided], replica: int) -> list[tf.Tensor]:
            return [partition.on(replica).take(tf.convert_to_tensor(slot)) for slot, partition in pairs]

        for pairs in owned.values():
            self._share(pairs, self._each(functools.partial(parts_of, pairs)), "optimizer/factors")


def _updated_by(optimizer: keras.Optimizer, storages: Sequence[Storage]) -> list[Storage]:
    """Returns the storages whose gradients reach an innermost optimizer's clipping and update rule."""
    known = {compat.variable_key(optimizer, variable) for variable in compat.variables_of(optimizer)}

    def is_updated(variable: keras.Variable | tf.Variable) -> bool:
        is_overwritten = isinstance(variable, keras.Variable) and variable.overwrite_with_gradient
        return not is_overwritten and compat.variable_key(optimizer, variable) in known

    return [storage for storage in storages if is_updated(storage.variable)]
