"""Lets lookups that are traced one after another share one exchange.

Each lookup returns a stand-in tensor. When no further lookup can join, the exchange is built and connected to the
stand-ins. A lookup cannot join if its inputs wait for the exchange, as with IDs that are computed from embeddings.
"""

from __future__ import annotations

from collections.abc import Iterable

import tensorflow as tf

from tfdist_ext._src.base import compat

_READS = ("ReadVariableOp", "ResourceGather", "VariableShape")
# The operations that `dynamic/index.py` exempts from the order.
_UNORDERED = ("MutableDenseHashTableV2",)


def placeholder(spec: tf.TensorSpec) -> tf.Tensor:
    """Returns an input for stand-ins, which is replaced before the graph runs."""
    empty = tf.zeros([size or 0 for size in spec.shape], spec.dtype)
    return tf.compat.v1.placeholder_with_default(empty, spec.shape)


def connect(placeholder: tf.Tensor, value: tf.Tensor) -> None:
    """Makes the result of an operation with one input yield `value`."""
    compat.replace_input(placeholder.op, 0, value)


class Dependents:
    """The operations that will wait for one operation, including the order that `tf.function` adds after tracing.

    `tf.function` orders stateful operations that share a resource, and all those without a resource.

    Args:
        source: An operation for which nothing waits yet.
    """

    def __init__(self, source: tf.Operation):
        self._graph = source.graph
        self._num_seen = len(self._graph.get_operations())
        self._operations = {source}
        self._accessed: set[str | None] = set()
        self._written: set[str | None] = set()
        self._visit(source)

    def include_any(self, tensors: Iterable[tf.Tensor]) -> bool:
        """Returns whether any of the tensors waits for the source."""
        for op in self._graph.get_operations()[self._num_seen :]:
            self._visit(op)
            self._num_seen += 1
        return any(tf.is_symbolic_tensor(tensor) and tensor.op in self._operations for tensor in tensors)

    def _visit(self, op: tf.Operation) -> None:
        resources: list[str | None] = []
        if op.op_def.is_stateful and op.type not in _UNORDERED:
            resources += [tensor.name for tensor in op.inputs if tensor.dtype == tf.resource] or [None]
        conflicts = self._written if op.type in _READS else self._accessed
        earlier = (op, *(tensor.op for tensor in op.inputs), *op.control_inputs)
        if not self._operations.isdisjoint(earlier) or not conflicts.isdisjoint(resources):
            self._operations.add(op)
            self._accessed.update(resources)
            self._written.update(() if op.type in _READS else resources)
