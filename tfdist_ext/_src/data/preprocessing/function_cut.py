"""Cuts preprocessing into a first half that must see every example and a second half that can wait.

Intermediate results are passed from one half to the other, so no operation runs twice for an example.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import producers, reachable
from tfdist_ext._src.data.preprocessing import costs
from tfdist_ext._src.data.preprocessing.map_function import MapFunction, on_element

_SELECTIONS = frozenset({"GatherV2", "GatherNd", "Slice", "StridedSlice", "Substr"})
_MEASUREMENTS = frozenset({"Shape", "Size", "Rank", "StringLength"})
_VIEWS = frozenset({"Identity", "Reshape", "ExpandDims", "Squeeze", "EnsureShape"})
_FREE = _VIEWS | {"Const", "NoOp"}
# Copying a raw example is negligible up to the first size, and outweighs any preprocessing above the second.
_SMALL_BYTES, _HUGE_BYTES = 4 << 10, 1 << 20


def trace(
    source: tf.data.Dataset, preprocess: Callable[[Any], Any], predicate: Callable[[Any], Any] | None = None
) -> MapFunction:
    """Traces one function from a raw element to whether it is kept and to the preprocessed element."""

    def both(raw: Any) -> tuple[Any, Any]:
        element = preprocess(raw)
        return True if predicate is None else predicate(element), element

    return MapFunction(source.map(on_element(both, source)), allows_unseeded=True)


def selections(function: MapFunction) -> list[tf.Operation]:
    """Returns the operations that read an input which may be large, and of which only a part is used."""
    result_bytes = _result_bytes(function)
    results = {tensor.op for tensor in function.function.graph.outputs}
    found = []
    for argument in function.arguments:
        size = costs.static_bytes(argument)
        if size is not None and size <= max(_SMALL_BYTES, 2 * result_bytes):
            continue
        views = reachable([argument.op], lambda op: [one for one in _readers(op) if one.type in _VIEWS])
        readers = [op for view in views for op in _readers(view) if op not in views]
        is_selected = all(
            op.type in _SELECTIONS | _MEASUREMENTS and op.inputs[0].op in views for op in readers
        )
        if is_selected and results.isdisjoint(views) and any(op.type in _SELECTIONS for op in readers):
            found += readers
    return found


def is_input_too_large(function: MapFunction) -> bool:
    """Returns whether buffering and batching the inputs of a function may cost more than running it."""
    size = sum(costs.static_bytes(argument) or 0 for argument in function.arguments)
    # Resizing reads only some pixels of a large image.
    is_slow = costs.has_expensive(node.op for node in function.nodes if not node.op.startswith("Resize"))
    return size > max(_HUGE_BYTES if is_slow else _SMALL_BYTES, 2 * _result_bytes(function))


def _result_bytes(function: MapFunction) -> int:
    """Returns the known part of the size of a result."""
    return sum(costs.static_bytes(tensor) or 0 for tensor in function.function.graph.outputs)


def _readers(op: tf.Operation) -> list[tf.Operation]:
    return op.outputs[0].consumers()


class FunctionCut:
    """The two halves of a result of `trace`.

    Args:
        function: The traced function.
        needed: Operations for the first half, in addition to the predicate.

    Attributes:
        has_first_draws: Whether the first half generates random numbers.
        second_types: The types of the operations that do work in the second half. Empty if it cannot be separated.
    """

    def __init__(self, function: MapFunction, needed: Iterable[tf.Operation] = ()) -> None:
        self._function = function
        self._is_kept, *self._results = function.function.graph.outputs
        first = set(reachable([self._is_kept.op, *needed], producers))
        draws = {
            op for op in function.operations if any(map(compat.is_unseeded_random, compat.nested_nodes(op)))
        }
        varying = {*draws, *(tensor.op for tensor in function.arguments)}
        for op in function.operations:
            if not varying.isdisjoint(producers(op)):
                varying.add(op)
        done = (first & varying) | {tensor.op for tensor in function.arguments}
        second = set(reachable([op for op in function.operations if op not in first], producers, done))
        self._first = [op for op in function.operations if op in first]
        self._second = [op for op in function.operations if op in second]
        passed = {tensor.name: tensor for op in self._second for tensor in op.inputs if tensor.op in done}
        self._passed = list(passed.values())
        self.has_first_draws = not draws.isdisjoint(first)
        self.second_types: set[str] = set()
        if passed and all(tensor.dtype not in (tf.variant, tf.resource) for tensor in self._passed):
            self.second_types = {node.op for op in self._second for node in compat.nested_nodes(op)} - _FREE

    def first(self, raw: Any) -> tuple[tf.Tensor, tuple[tf.Tensor, ...]]:
        """Returns whether an element is kept, and the input of `second`."""
        tensors = self._function.bind(raw)
        compat.copy_operations(self._first, tensors)
        return tensors[self._is_kept.name], tuple(tensors[tensor.name] for tensor in self._passed)

    def second(self, pair: tuple[tf.Tensor, Sequence[tf.Tensor]]) -> Any:
        """Returns the preprocessed element, given the result of `first`."""
        tensors = self._function.captures()
        tensors.update({old.name: new for old, new in zip(self._passed, pair[1], strict=True)})
        compat.copy_operations(self._second, tensors)
        results = [tensors[tensor.name] for tensor in self._results]
        return compat.element_from_tensors(self._function.stage.element_spec[1], results)
