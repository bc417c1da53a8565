"""Traverses directed graphs, such as the operations of a traced function."""

from __future__ import annotations

from collections.abc import Callable, Container, Hashable, Iterable, Sequence
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    import tensorflow as tf

_Node = TypeVar("_Node", bound=Hashable)

# Operations whose outputs share the memory of their inputs, and operations that need no values.
VIEWS = ("ExpandDims", "Identity", "IdentityN", "Reshape", "Squeeze", "StopGradient")
USES_ONLY_SHAPE = ("OnesLike", "Rank", "Shape", "ShapeN", "Size", "ZerosLike")


def reachable(
    roots: Iterable[_Node], neighbors: Callable[[_Node], Iterable[_Node]], excluded: Container[_Node] = ()
) -> list[_Node]:
    """Returns the roots and all nodes that they lead to, without entering `excluded` ones.

    The order is depth first, from the last root and the last neighbor, so it is the same on all workers.
    """
    found: dict[_Node, None] = {}
    pending = list(roots)
    while pending:
        if (node := pending.pop()) not in found and node not in excluded:
            found[node] = None
            pending += neighbors(node)
    return list(found)


def producers(op: tf.Operation) -> list[tf.Operation]:
    """Returns the operations that compute the inputs of `op`, without its control inputs."""
    return [tensor.op for tensor in op.inputs]


def consumers(op: tf.Operation) -> list[tf.Operation]:
    """Returns the operations that use the outputs of `op`."""
    return [consumer for tensor in op.outputs for consumer in tensor.consumers()]


def computed_slices(operations: Sequence[tf.Operation]) -> set[tf.Operation]:
    """Returns the slices whose bounds depend on values from outside, such as a replica's position in the batch.

    They must stay out of XLA, which pads their results and can then compute wrong gradients.
    """
    members = set(operations)

    def sources(op: tf.Operation) -> list[tf.Operation]:
        return producers(op) if op in members and op.type not in ("Shape", "ShapeN", "Size", "Rank") else []

    slices = (op for op in operations if op.type in ("Slice", "StridedSlice"))
    return {op for op in slices if not members.issuperset(reachable(producers(op)[1:], sources))}
