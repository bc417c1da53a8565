"""Divides the function of a `map` into its random draws and a pure remainder.

The draws stay in place and run for every element, so they produce the single-device random stream. The remainder can
then run later, on any subset of the elements.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import producers, reachable

# Registered as stateful, but independent of earlier calls. The bodies of control flow are checked separately.
_REPEATABLE = frozenset(
    {
        "ReadFile",
        "Assert",
        "If",
        "Case",
        "While",
        "StatefulPartitionedCall",
        "LookupTableFindV2",
        "LookupTableSizeV2",
    }
)
_VARIABLE_ACCESS = frozenset({"ReadVariableOp", "AssignVariableOp", "AssignAddVariableOp", "RngReadAndSkip"})
# Draws are copied with each element. The lower limit admits generator states but not model weights.
_MAX_DRAWN_VALUES, _MAX_VARIABLE_VALUES = 1 << 20, 1 << 10


class NotDeferrableError(Exception):
    """A stage must process every element; the message has the reason and the remedy."""


def on_element(function: Callable[[Any], Any], dataset: tf.data.Dataset) -> Callable[..., Any]:
    """Adapts a function of one element to `tf.data`, which unpacks plain tuples into arguments."""
    is_unpacked = type(dataset.element_spec) is tuple
    return tf.autograph.experimental.do_not_convert(
        lambda *parts: function(parts if is_unpacked else parts[0])
    )


class MapFunction:
    """The traced function of a `map`. The user's Python code is not called again.

    Args:
        stage: The `map`, or a `filter`.
        allows_unseeded: Whether unseeded random operations may stay in the remainder, with a stream per process.

    Attributes:
        operations: The operations of the function, without its inputs.
        nodes: The NodeDefs of the function, including nested ones.
        draws: The tensors that the remainder needs from the stateful operations.

    Raises:
        NotDeferrableError: The function has state that cannot be separated from its input.
    """

    def __init__(self, stage: tf.data.Dataset, allows_unseeded: bool) -> None:
        self.stage = stage
        self.input_spec = compat.dataset_inputs(stage)[0].element_spec
        (self.function,) = compat.dataset_functions(stage)
        graph = self.function.graph
        self.arguments = graph.inputs[: len(graph.inputs) - len(self.function.captured_inputs)]
        inputs = {tensor.op for tensor in graph.inputs}
        self.operations = operations = [op for op in graph.get_operations() if op not in inputs]
        self.nodes = [node for op in operations for node in compat.nested_nodes(op)]
        dependent, stateful = {tensor.op for tensor in self.arguments}, set()
        for op in operations:
            state = [node for node in compat.nested_nodes(op) if has_state(node)]
            is_free = allows_unseeded and state and all(map(compat.is_unseeded_random, state))
            if is_free or any(tensor.op in dependent for tensor in op.inputs):
                dependent.add(op)
            if state and not is_free:
                for node in state:
                    if op in dependent or not ("seed2" in node.attr or node.op in _VARIABLE_ACCESS):
                        raise NotDeferrableError(_describe(node))
                stateful.add(op)
        early = set(reachable(stateful, producers))
        late = set(reachable([op for op in operations if op not in early], producers, excluded=stateful))
        self._early = [op for op in operations if op in early]
        self._late = [op for op in operations if op in late]
        self.draws = [tensor for op in operations if op in stateful for tensor in op.outputs]
        sizes = [tensor.shape.num_elements() for tensor in self.draws]
        limit = _MAX_VARIABLE_VALUES if graph.variables else _MAX_DRAWN_VALUES
        if stateful and (not sizes or None in sizes or sum(sizes) > limit):
            raise NotDeferrableError(_describe(self._early[-1].node_def))

    def draw(self, element: Any) -> tuple[Any, tuple[tf.Tensor, ...]]:
        """Runs the stateful operations and pairs an element with their results."""
        for variable in self.function.graph.variables:
            tf.compat.v1.get_default_graph().watch_variable(variable)
        tensors = self.captures()
        compat.copy_operations(self._early, tensors)
        return element, tuple(tensors[tensor.name] for tensor in self.draws)

    def __call__(self, element: Any, draws: Sequence[tf.Tensor]) -> Any:
        """Runs the remainder."""
        return compat.element_from_tensors(self.stage.element_spec, self.flat_results(element, draws))

    def flat_results(self, element: Any, draws: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Runs the remainder, and returns its results as tensors."""
        tensors = self.bind(element)
        tensors.update({old.name: new for old, new in zip(self.draws, draws, strict=True)})
        compat.copy_operations(self._late, tensors)
        return [tensors[tensor.name] for tensor in self.function.graph.outputs]

    def bind(self, element: Any) -> dict[str, tf.Tensor]:
        """Returns the values of all inputs of the function by name."""
        values = compat.element_to_tensors(self.input_spec, element)
        return {**self.captures(), **{old.name: new for old, new in zip(self.arguments, values, strict=True)}}

    def captures(self) -> dict[str, tf.Tensor]:
        """Returns the values of the captured inputs by name."""
        names = [tensor.name for tensor in self.function.graph.inputs[len(self.arguments) :]]
        return dict(zip(names, self.function.captured_inputs, strict=True))


def has_state(node: Any) -> bool:
    """Returns whether the result of a NodeDef can depend on earlier calls."""
    return node.op not in _REPEATABLE and compat.is_stateful_type(node.op)


def _describe(node: Any) -> str:
    if "PyFunc" in node.op:
        return (
            "`map` calls a Python function that may have state. If it has none, call it with "
            "`tf.numpy_function(..., stateful=False)`"
        )
    if "seed2" in node.attr:
        return (
            f"the random stream of {node.op} in `map` cannot be separated from the data. Generate a seed at the top "
            "level of the function with `tf.random.uniform([2], maxval=2**31 - 1, dtype=tf.int32)` and use the "
            "stateless operation"
        )
    return f"`map` runs the stateful operation {node.op}. Move it into the model or into an earlier `map`"
