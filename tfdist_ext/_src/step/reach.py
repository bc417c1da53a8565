"""Which tensors of a graph depend on which?"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base.graph_walk import consumers, producers, reachable

# The operations below a tensor, and how many the graph had when they were counted.
_below: weakref.WeakKeyDictionary[Any, dict] = weakref.WeakKeyDictionary()
_variables: weakref.WeakKeyDictionary[Any, set[str]] = weakref.WeakKeyDictionary()


def depends_on(tensor, source) -> bool:
    """Returns True where the value of `tensor` is computed from that of `source`, both of one graph."""
    known = _below.setdefault(source.graph, {})
    num_operations, names = known.get(source.name, (-1, set()))
    current = len(source.graph.get_operations()) if tensor.op.name not in names else num_operations
    if current != num_operations:
        names = _operations_below(source)
        known[source.name] = (current, names)
    return tensor.op.name in names


def _operations_below(source) -> set[str]:
    below = reachable(source.consumers(), consumers)
    return {operation.name for operation in below}


def sources(tensor, stops=()) -> list[tf.Operation]:
    """Returns the operations from which a tensor is computed, itself included.

    Args:
        tensor: Tensor of a graph.
        stops: Names of operations whose own inputs are not looked at.
    """
    return reachable([tensor.op], lambda op: () if op.name in stops else producers(op))


def mark_as_variables(arguments: Sequence[tf.Tensor]) -> None:
    """Records that arguments of a step's graph are copies of variables, and not parts of the batch."""
    for argument in arguments:
        _variables.setdefault(argument.graph, set()).update(op.name for op in sources(argument))


def is_computed_from_the_batch(tensor, stops=()) -> bool:
    """Returns True where a tensor of a step's graph is computed from the rows of the batch; see `sources`."""
    variables = _variables.get(tensor.graph, ())
    return any(
        operation.type in ("Placeholder", "IteratorGetNext")
        and operation.outputs[0].dtype != tf.resource
        and operation.name not in variables
        for operation in sources(tensor, stops)
    )
