"""Finds the order of a traced step's operations, and those among them that use sharded weights."""

from __future__ import annotations

import collections
from collections.abc import Iterable, Mapping, Sequence

import tensorflow as tf

from tfdist_ext._src.base.graph_walk import producers, reachable
from tfdist_ext._src.step.analysis.source_lines import functions_of, with_inner

_READ = "ReadVariableOp"


def is_logging(op: tf.Operation) -> bool:
    """Returns whether the only effects of an operation are prints and summaries, which the chief alone may have."""
    kinds = {one.type for one in with_inner([op]) if one.op_def.is_stateful and not functions_of(one)} - {
        _READ
    }
    return bool(kinds) and all(kind == "PrintV2" or "Summary" in kind for kind in kinds)


def has_effects(op: tf.Operation) -> bool:
    """Returns whether an operation may write a variable or communicate."""
    return (op.op_def.is_stateful and op.type != _READ and not is_logging(op)) or op.type == "PyFuncStateless"


def resources_of(op: tf.Operation) -> list[tf.Operation]:
    """Returns the handles of the variables and other resources that an operation takes."""
    return [tensor.op for tensor in op.inputs if tensor.dtype == tf.resource]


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
        logging: The prints and summaries, which must not change the order of the others.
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
        stateful = [op for op in operations if op.op_def.is_stateful]
        self.logging = list(filter(is_logging, stateful))
        # Logging comes last, unless a later operation takes a variable that it uses, such as its step.
        self._logged = {op: [log for log in self.logging if self._precedes(log, op)] for op in stateful}
        self.order = self._ordered(
            [*(op for op in stateful if op not in self.logging), *results, *self.logging]
        )
        self.positions = {op: position for position, op in enumerate(self.order)}
        self.expressions = {op: frozenset([key]) for op, key in stand_ins.items()}
        self.uses: dict[int, frozenset[int]] = {}
        must_run = {*results, *(earlier for op in self.order for earlier in op.control_inputs)}
        of_variables: set[tf.Operation] = set()  # These do not depend on the batch.
        for position, op in enumerate(self.order):
            is_pure = not op.op_def.is_stateful and op.type not in ("Placeholder", "PyFuncStateless")
            if op in stand_ins or op.type == _READ or (is_pure and of_variables.issuperset(producers(op))):
                of_variables.add(op)
            if not (weights := [tensor for tensor in op.inputs if tensor.op in self.expressions]):
                continue
            keys = frozenset().union(*(self.expressions[tensor.op] for tensor in weights))
            if op in of_variables and op not in must_run and 2 * _size(op.outputs) >= _size(weights):
                self.expressions[op] = keys
            else:
                self.uses[position] = keys

    def narrowing_casts(self, weight: tf.Tensor) -> list[tf.Operation]:
        """Returns the casts of a stand-in to one smaller dtype if nothing else needs its value, and otherwise none."""
        found = reachable([weight.op], lambda op: [] if op.type == "Cast" else self._consumers(op))
        casts = [op for op in found if op is not weight.op and op.type != "Identity"]
        if not all(op in self.expressions for op in found) or any(op.type != "Cast" for op in casts):
            return []
        dtypes = {op.outputs[0].dtype for op in casts}
        is_rounded = weight.dtype.is_floating and not any(op.get_attr("Truncate") for op in casts)
        is_narrower = all(dtype.is_floating and dtype.size < weight.dtype.size for dtype in dtypes)
        return casts if len(dtypes) == 1 and is_rounded and is_narrower else []

    def _consumers(self, op: tf.Operation) -> list[tf.Operation]:
        if op not in self.expressions:
            return []
        return [user for output in op.outputs for user in output.consumers() if user in self.positions]

    def _precedes(self, log: tf.Operation, op: tf.Operation) -> bool:
        is_shared = not set(resources_of(log)).isdisjoint(resources_of(op))
        return is_shared and op.type != _READ and self._numbers[log] < self._numbers[op]

    def _earlier(self, op: tf.Operation) -> list[tf.Operation]:
        found = {*producers(op), *op.control_inputs, *self._logged.get(op, ())} & self._numbers.keys()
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
