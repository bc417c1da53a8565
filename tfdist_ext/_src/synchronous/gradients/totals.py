"""Sums what an optimizer needs to know about whole gradients, before it updates any part.

The update then has no collectives, so XLA can compile it, and the devices of a worker can update different parts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives import local
from tfdist_ext._src.collectives.host_ops import HOST, HostCollectives
from tfdist_ext._src.sharding import exchange, sparse_gradients
from tfdist_ext._src.sharding.sparse_gradients import values_of
from tfdist_ext._src.sharding.storage import Storage
from tfdist_ext._src.synchronous.steps import xla


class Clipped(NamedTuple):
    """A variable whose gradient an innermost optimizer clips by norm, and the workers that have its parts."""

    storage: Storage
    optimizer: keras.Optimizer
    host: HostCollectives

    @property
    def variable(self) -> keras.Variable:
        """The variable."""
        return self.storage.variable


class TableNorms:
    """Passes the squared norms of tables' gradients from the local replica that updates them to the others.

    The optimizer computes them, possibly in a branch, which only a variable can leave.
    """

    def __init__(self, tables: Sequence[Storage]):
        with tf.device(HOST):
            self._squares = {
                id(one.variable): compat.temporary_variable(tf.zeros([1], tf.float64), one.local_part)
                for one in tables
            }

    def write(self, variable: keras.Variable, square: tf.Tensor) -> None:
        """Keeps a squared norm, if it is that of one of the tables."""
        if id(variable) in self._squares:
            self._squares[id(variable)].assign(tf.cast(square, tf.float64), read_value=False)

    def read(self, variable: keras.Variable) -> tf.Tensor | None:
        """Returns what has been written for one of the tables, else None."""
        return self._squares[id(variable)].read_value() if id(variable) in self._squares else None


class Totals:
    """Lays out one vector for each group of workers: squared norms, and for all workers a count of overflows.

    Args:
        optimizer: The outermost optimizer.
        clipped: The variables whose norms are needed.
        world: All workers.
    """

    def __init__(self, optimizer: keras.Optimizer, clipped: Sequence[Clipped], world: HostCollectives):
        self._optimizer, self._world = optimizer, world
        self._scales_loss = isinstance(optimizer, keras.optimizers.LossScaleOptimizer)
        self._members: dict[HostCollectives, list[Clipped]] = {world: []} if self._scales_loss else {}
        self._places: dict[int, tuple[int, int]] = {}
        for one in clipped:
            members = self._members.setdefault(one.host, [])
            self._places[id(one.variable)] = list(self._members).index(one.host), len(members)
            members.append(one)

    def of_parts(self, gradients: Mapping[int, Any]) -> list[tf.Tensor]:
        """Returns a replica's vectors, given its parts of the gradients by `id` of the variable."""
        if not self._members:
            return []
        # XLA would compile again for each number of rows.
        sparse = {key: one for key, one in gradients.items() if isinstance(one, tf.IndexedSlices)}
        dense = {key: one for key, one in gradients.items() if key not in sparse}
        if not (sparse and dense):
            return self._terms(sparse) if sparse else xla.compiled_commit(lambda: self._terms(dense))
        return list(map(tf.add, self._terms(sparse), xla.compiled_commit(lambda: self._terms(dense))))

    def _terms(self, gradients: Mapping[int, Any]) -> list[tf.Tensor]:
        """Like `of_parts`, with zeros for the variables that are left out."""
        vectors = []
        for host, members in self._members.items():
            terms = [
                self._squared_norm(one, gradients[id(one.variable)]) if id(one.variable) in gradients else 0.0
                for one in members
            ]
            if self._scales_loss and host is self._world:
                terms.append(~self._optimizer.check_finite(list(map(values_of, gradients.values()))))
            vectors.append(tf.stack([tf.cast(term, tf.float64) for term in terms]))
        return vectors

    def _squared_norm(self, clipped: Clipped, gradient: Any) -> tf.Tensor:
        """Repeats what Keras does to a gradient before it clips it."""
        variable, inner = clipped.variable, clipped.optimizer
        if self._scales_loss:
            gradient = keras.ops.divide(gradient, self._optimizer.dynamic_scale)
        if inner.loss_scale_factor is not None:
            gradient = gradient / inner.loss_scale_factor
        if steps := inner.gradient_accumulation_steps:
            gradient = (gradient + compat.accumulated_gradient(inner, variable)) / steps
        if isinstance(inner, sparse_gradients.RowWise):
            gradient = sparse_gradients.summed(gradient)
        return tf.reduce_sum(tf.square(values_of(gradient)))

    def sum(self, by_replica: Sequence[Sequence[tf.Tensor]]) -> list[list[tf.Tensor]]:
        """Returns the sums for each local replica. Of replicas that have the same parts, only the first counts."""
        sums: list[list[tf.Tensor]] = [[] for _ in by_replica]
        for host, vectors in zip(self._members, zip(*by_replica, strict=True), strict=True):
            if (group := host.on_devices) is not None and exchange.has_nccl(host):
                copies = group.sum(vectors)
            else:
                own = local.sum_replicas(vectors[: 1 if group is None else len(group.devices)])
                copies = host.sum([own], "optimizer/totals") * len(vectors)
            for of_replica, total in zip(sums, copies, strict=True):
                of_replica.append(total)
        return sums

    def is_finite(self, sums: Sequence[tf.Tensor]) -> tf.Tensor:
        """Returns whether the gradients are finite on all workers. Requires loss scaling."""
        return sums[0][-1] == 0

    def squared_norm(self, sums: Sequence[tf.Tensor], variable: keras.Variable) -> tf.Tensor | None:
        """Returns the squared norm of a whole gradient as a vector of one element, or None if it was not summed."""
        if id(variable) not in self._places:
            return None
        vector, position = self._places[id(variable)]
        return sums[vector][position : position + 1]
