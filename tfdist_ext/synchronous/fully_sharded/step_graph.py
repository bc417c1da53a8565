"""Finds the order of a traced step's operations, and those among them that use sharded weights."""

from __future__ import annotations

import collections
from collections.abc import Iterable, Mapping, Sequence

import tensorflow as tf

from tfdist_ext.graph_walk import producers, reachable

_READ = "ReadVariableOp"


def has_effects(op: tf.Operation) -> bool:
    """Returns whether an operation may write a variable or communicate."""
    return (op.op_def.is_stateful and op.type != _READ) or op.type == "PyFuncStateless"


class StepGraph:
    """The operations that a step runs. Every worker finds the same order.

    A *weight expression* is computed from weights alone and is about as large: a cast, a transpose, or the sum with a
    LoRA update. Keeping its result for the backward pass would cost as much as keeping the weight, so it is computed
    again from each gather. Any other consumer of a weight or such an expression is a *use*.

    Args:
        operations: All operations of the step, in the order of their creation.
        results: Those whose outputs the step returns.
        stand_ins: The key of each operation that stands for a gathered weight.

    Attributes:
        order: The operations that are needed, each as late as the stateful ones allow.
        positions: The position of each in `order`.
        expressions: The keys that each stand-in and each weight expression depends on.
        uses: The keys that each use needs, by its position in `order`.
    """

    def __init__(
        self,
        operations: Sequence[tf.Operation],
        results: Iterable[tf.Operation],
        stand_ins: Mapping[tf.Operation, int],
    ):
        self._numbers = {op: number for number, op in enumerate(operations)}
        results = [op for op in results if op in self._numbers]
        self.order = self._ordered([*(op for op in operations if op.op_def.is_stateful), *results])
        self.positions = {op: position for position, op in enumerate(self.order)}
        self.expressions = {op: frozenset([key]) for op, key in stand_ins.items()}
        self.uses: dict[int, frozenset[int]] = {}
        must_run = {*results, *(earlier for op in self.order for earlier in op.control_inputs)}
        of_variables: set[tf.Operation] = set()  # These do not depend on the batch.
        for position, op in enumerate(self.order):
            is_pure = not has_effects(op) and op.type != "Placeholder"
            if op in stand_ins or op.type == _READ or (is_pure and of_variables.issuperset(producers(op))):
                of_variables.add(op)
            if not (weights := [tensor for tensor in op.inputs if tensor.op in self.expressions]):
                continue
            keys = frozenset().union(*(self.expressions[tensor.op] for tensor in weights))
            if op in of_variables and op not in must_run and 2 * _size(op.outputs) >= _size(weights):
                self.expressions[op] = keys
            else:
                self.uses[position] = keys

    def _earlier(self, op: tf.Operation) -> list[tf.Operation]:
        found = {one for one in (*producers(op), *op.control_inputs) if one in self._numbers}
        return sorted(found, key=self._numbers.__getitem__)

    def _ordered(self, roots: Iterable[tf.Operation]) -> list[tf.Operation]:
        """Returns each root after its ancestors, which keep the order of creation unless an edge was added later."""
        order: dict[tf.Operation, None] = {}
        for root in roots:
            new = reachable([root], self._earlier, excluded=order)
            pending = collections.deque(sorted(new, key=self._numbers.__getitem__))
            while pending:
                if missing := [op for op in self._earlier(pending[0]) if op not in order]:
                    pending.extendleft(reversed(missing))
                else:
                    order[pending.popleft()] = None
        return list(order)


def _size(tensors: Iterable[tf.Tensor]) -> int:
    return max((tensor.shape.num_elements() or 0 for tensor in tensors), default=0)
