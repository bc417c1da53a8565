"""Computes fingerprints of the operations and constants of graphs, without the names that a process generates."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.inputs import fingerprints

_CONSTANTS = ("tensor", "i", "f", "b", "list")


def nodes_of(graph: tf.Graph) -> Iterator[Any]:
    """Yields the NodeDef of each operation of a graph and of the functions that it calls."""
    return (node for operation in graph.get_operations() for node in compat.nested_nodes(operation))


def of_nodes(nodes: Iterable[Any], *, with_seeds: bool = False, with_strings: bool = True) -> list[str]:
    """Returns a fingerprint of the type and constants of each NodeDef, for comparisons between running tasks.

    Args:
        nodes: The operations.
        with_seeds: Whether the seeds of random operations count.
        with_strings: Whether string tensors count. String attributes never do, because many hold generated names.
    """
    ignored = ("_",) if with_seeds else ("_", "seed")

    # The type of an operation fixes those of its attributes, but some may be omitted.
    candidates: dict[tuple[str, ...], list[str]] = {}

    def counts(value: Any) -> bool:
        if (kind := value.WhichOneof("value")) == "list":
            return bool(value.list.f or value.list.i)
        return kind != "tensor" or with_strings or value.tensor.dtype != tf.string.as_datatype_enum

    def names(node: Any) -> list[str]:
        attributes = node.attr
        if (key := (node.op, *attributes)) not in candidates:
            constants = (name for name in attributes if attributes[name].WhichOneof("value") in _CONSTANTS)
            candidates[key] = sorted(name for name in constants if not name.startswith(ignored))
        return [name for name in candidates[key] if counts(attributes[name])]

    return [_of_node(node, names(node)) for node in nodes]


def of_graphs(graphs: Iterable[tf.Graph], nodes: Callable[[tf.Graph], Iterable[Any]] = nodes_of) -> str:
    """Returns one fingerprint. It ignores order, strings and seeds, which can depend on what else a process has run."""
    parts = []
    for graph in graphs:
        parts += of_nodes(nodes(graph), with_strings=False)
        for tensor in graph.external_captures:
            if tensor.dtype.is_numeric or tensor.dtype.is_bool:
                parts.append("" if tf.is_symbolic_tensor(tensor) else fingerprints.of_tensor(tensor))
    return fingerprints.of_bytes(" ".join(sorted(parts)).encode())


def stored(nodes: Iterable[Any]) -> list[str]:
    """Returns the fingerprints that checkpoints hold, of each type, constant tensor and seed. They must not change."""
    return sorted(
        _of_node(node, [name for name in ("value", "seed", "seed2") if name in node.attr]) for node in nodes
    )


def stored_float_lists(nodes: Iterable[Any]) -> list[str]:
    """Returns the fingerprints of the lists of floats, such as bucket boundaries, which `stored` does not cover.

    Checkpoints hold them separately, because those of earlier releases lack them.
    """
    found = ((node, sorted(name for name, value in node.attr.items() if value.list.f)) for node in nodes)
    return sorted(_of_node(node, names) for node, names in found if names)


def _of_node(node: Any, attributes: Iterable[str]) -> str:
    values = (node.attr[name].SerializeToString() for name in attributes)
    return fingerprints.of_bytes(b"/".join([node.op.encode(), *values]))
