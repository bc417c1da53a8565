"""Orders a traced backward pass so that gradients can be sent while it continues.

Left to itself, the executor computes all input gradients before any weight gradient. `tf.function` also runs stateful
operations in the order of their creation, so a sum that is traced after the backward pass would wait for all of them.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterable, Sequence

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import producers, reachable
from tfdist_ext._src.collectives import buckets
from tfdist_ext._src.collectives.device_sums import Value

_EXPENSIVE = ("MatMul", "BatchMatMul", "Einsum", "Conv", "DepthwiseConv")


class AppendedSums:
    """Orders a backward pass for sums that run after all of its stateful operations."""

    def __init__(self, graph: tf.Graph):
        self._scheduled: set[tf.Operation] = set()
        _add_ancestors(self._scheduled, [op for op in graph.get_operations() if op.op_def.is_stateful])

    def compute(self, gradients: Iterable[tf.Tensor], after: tf.Operation | None) -> None:
        """Makes the products that only these and later gradients need wait for an operation."""
        _delay(_add_ancestors(self._scheduled, [gradient.op for gradient in gradients]), after)


class InsertedSums:
    """Orders a backward pass as if each sum had been traced as soon as its gradients.

    The sums and the stateful operations, among them other collectives, still run in one fixed order.
    """

    def __init__(self, gradients: Sequence[tf.Tensor]):
        operations = gradients[0].graph.get_operations()
        self._positions = {op: position for position, op in enumerate(operations)}
        # A read that nothing uses is pruned, unless something waits for it.
        self._stateful = collections.deque(
            op for op in operations if op.op_def.is_stateful and op.type != "ReadVariableOp"
        )
        ancestors = _add_ancestors(set(), [gradient.op for gradient in gradients])
        self._end = self._last_of(op for op in ancestors if op.type.startswith(_EXPENSIVE))
        self._scheduled: set[tf.Operation] = set()
        self._previous: tf.Operation | None = None
        self._gate: tf.Operation | None = None

    def position_of(self, gradient: tf.Tensor) -> int:
        """Returns where the backward pass produces a gradient, ignoring casts and masks that follow the whole pass."""
        path = reachable([gradient.op], lambda op: producers(op) if self._last_of([op]) > self._end else ())
        return self._last_of(op for op in path if self._last_of([op]) <= self._end)

    def insert(self, gradients: Sequence[tf.Tensor], start: Callable[[], tf.Tensor]) -> tf.Tensor:
        """Calls `start`, which traces the next sum and returns its handle, and moves that sum to its place."""
        earlier = self._advance(gradients)
        handle = start()
        compat.run_independently(handle.op)
        for op in earlier if self._previous is None else (self._previous, *earlier):
            compat.run_after(handle.op, op)
        # The backward pass continues while this sum copies its gradients, but stays within one sum of them.
        with tf.control_dependencies([*gradients, *filter(None, [self._previous])]):
            self._gate = tf.no_op()
        self._previous = handle.op
        return handle

    def finish(self, gradients: Sequence[tf.Tensor]) -> None:
        """Makes the remaining gradients and stateful operations wait for the last sum."""
        self._advance(gradients)
        if self._previous is not None:
            for op in self._stateful:
                compat.run_after(op, self._previous)

    def _advance(self, gradients: Sequence[tf.Tensor]) -> list[tf.Operation]:
        """Orders what some gradients need after the previous sum, and returns the stateful operations up to them."""
        position, roots = max(map(self.position_of, gradients)), [gradient.op for gradient in gradients]
        passed: list[tf.Operation] = []
        while roots:
            added, roots = _add_ancestors(self._scheduled, roots), []
            _delay(added, self._gate)
            position = max(position, self._last_of(op for op in added if op.op_def.is_stateful))
            while self._stateful and self._positions[self._stateful[0]] <= position:
                roots.append(self._stateful.popleft())
            passed += roots
        if self._previous is not None:
            for op in passed:
                compat.run_after(op, self._previous)
        return passed

    def _last_of(self, operations: Iterable[tf.Operation]) -> int:
        return max((self._positions.get(op, -1) for op in operations), default=-1)


def compute_by_packs(gradients: Sequence[Value], bytes_per_pack: int) -> None:
    """Orders backpropagation so that each pack is complete, and its all-reduce can start, before the next is begun."""
    graph = tf.compat.v1.get_default_graph()
    dense = [
        gradient for gradient in gradients if tf.is_symbolic_tensor(gradient) and gradient.graph is graph
    ]
    sizes = [(gradient.shape.num_elements() or 0) * gradient.dtype.size for gradient in dense]
    packs = buckets.plan_packs([gradient.dtype.name for gradient in dense], sizes, bytes_per_pack)
    if len(packs) < 2:
        return
    order, before = AppendedSums(graph), None
    for pack in packs:
        order.compute([dense[index] for index in pack], after=before)
        if pack is not packs[-1]:
            with tf.control_dependencies([dense[index].op for index in pack]):
                before = tf.no_op()


def _delay(operations: Iterable[tf.Operation], after: tf.Operation | None) -> None:
    for op in operations:
        if after is not None and op.type.startswith(_EXPENSIVE):
            compat.run_after(op, after)


def _add_ancestors(known: set[tf.Operation], operations: Iterable[tf.Operation]) -> list[tf.Operation]:
    """Adds operations and all that they depend on to a set, and returns those that are new."""
    added = reachable(operations, lambda op: [*producers(op), *op.control_inputs], excluded=known)
    known.update(added)
    return added
