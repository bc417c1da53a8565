"""Traverses directed graphs, such as the operations of a traced function."""

from __future__ import annotations

from collections.abc import Callable, Container, Hashable, Iterable
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    import tensorflow as tf

_Node = TypeVar("_Node", bound=Hashable)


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
