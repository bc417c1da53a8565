"""Starts the all-reduce of each bucket of gradients as soon as backpropagation has produced it."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.collectives.host_ops import HostCollectives
from tfdist_ext.collectives.rounded_sums import RoundedSums
from tfdist_ext.graph_walk import producers, reachable
from tfdist_ext.sharding import exchange
from tfdist_ext.sharding.partition import Partition

_EXPENSIVE = ("MatMul", "BatchMatMul", "Einsum", "Conv", "DepthwiseConv")


class EarlyBuckets:
    """The buckets of one step that are sent from inside the replica's computation.

    The last bucket is left to the step's final all-reduce, which also carries its metrics.

    Args:
        host: The collectives, or None to send nothing early.
    """

    def __init__(self, host: HostCollectives | RoundedSums | None):
        self._host = host
        self._buckets: list[list[int]] = []
        self._specs: list[tf.TypeSpec] = []
        self._finish: list[Callable[[tf.Tensor], list[tf.Tensor]]] = []

    def without_sent(self, values: Sequence[Any]) -> list[Any]:
        """Returns the entries that belong to no early bucket."""
        sent = {index for bucket in self._buckets for index in bucket}
        return [value for index, value in enumerate(values) if index not in sent]

    def in_order(self, predicate: tf.Tensor) -> tf.Tensor:
        """Returns the predicate for a `tf.cond` whose branches must send after the preceding collectives."""
        if self._host is None:
            return predicate
        with self._host.after_earlier_collectives():
            return tf.identity(predicate)

    def send(self, tensors: Sequence[Any], partitions: Sequence[Partition | None]) -> list[Any]:
        """Starts the early buckets; returns their handles, followed by the tensors that they do not hold.

        Args:
            tensors: The replica's contribution, gradients first.
            partitions: For each gradient, see `SynchronousExtended.sum_step`.
        """
        if self._host is None:
            return list(tensors)
        dense = [index for index in range(len(partitions)) if isinstance(tensors[index], tf.Tensor)]
        scattered = {index: partition for index in dense if (partition := partitions[index])}
        dense = list(scattered) or dense
        plan = self._host.plan([tensors[index] for index in dense])
        self._buckets = [[dense[position] for position in bucket] for bucket in plan[:-1]]
        self._specs = [tf.type_spec_from_value(tensor) for tensor in tensors]
        if not self._buckets:
            return list(tensors)
        # TensorFlow runs stateful operations in the order of their creation, so their inputs cannot wait for a bucket.
        scheduled: set[tf.Operation] = set()
        _add_ancestors(
            scheduled, [op for op in tensors[dense[0]].graph.get_operations() if op.op_def.is_stateful]
        )
        handles: list[tf.Tensor] = []
        self._finish = []
        for number, bucket in enumerate(plan):
            gradients = [tensors[dense[position]] for position in bucket]
            # Left to itself, the executor computes all input gradients before any weight gradient.
            for op in _add_ancestors(scheduled, [gradient.op for gradient in gradients]):
                if handles and op.type.startswith(_EXPENSIVE):
                    compat.run_after(op, handles[-1].op)
            if number == len(self._buckets):
                break
            indices, name = self._buckets[number], f"gradients/early {number}"
            specs = [self._specs[index] for index in indices]
            if scattered:
                parts = exchange.Bucket(specs, [scattered[index] for index in indices])
                handles.append(parts.begin_scatter(gradients, name, number == 0))
                self._finish.append(parts.finish_scatter)
            else:
                handles.append(self._host.begin_sum(gradients, name, number == 0))
                self._finish.append(functools.partial(self._host.finish_sum, specs=specs))
        return [*handles, *self.without_sent(tensors)]

    def split(self, per_replica: Sequence[Any]) -> tuple[list[tf.Tensor], list[Any]]:
        """Separates what `send` returned, with a list of one replica for each value, into handles and the rest."""
        count = len(self._buckets)
        return [handle for (handle,) in per_replica[:count]], list(per_replica[count:])

    def receive(self, handles: Sequence[tf.Tensor], summed: Sequence[Any]) -> list[Any]:
        """Waits for the early buckets, and merges their sums into those of the other tensors."""
        if self._host is None or not handles:
            return list(summed)
        totals = dict(zip(self.without_sent(range(len(self._specs))), summed, strict=True))
        for handle, bucket, finish in zip(handles, self._buckets, self._finish, strict=True):
            sums = finish(handle)
            totals.update((index, [total]) for index, total in zip(bucket, sums, strict=True))
        return [totals[index] for index in range(len(totals))]


def _add_ancestors(known: set[tf.Operation], operations: Iterable[tf.Operation]) -> list[tf.Operation]:
    """Adds operations and all that they depend on to a set, and returns those that are new."""
    added = reachable(operations, lambda op: [*producers(op), *op.control_inputs], excluded=known)
    known.update(added)
    return added
