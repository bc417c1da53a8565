"""Evaluates a traced graph on abstract values, including its functions, branches and loops."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.step_analysis import array_rules, index_rules, math_rules, size_rules, values
from tfdist_ext.step_analysis.node import Node, Rules, nonlinear
from tfdist_ext.step_analysis.values import (
    Coupled,
    Opaque,
    Positions,
    Rows,
    RowSplits,
    Shared,
    Unknown,
    Value,
)

# Overrides the value of a tensor, given the value that the rules derived.
Annotation: TypeAlias = Callable[[Value], Value]

_RULES = Rules({**math_rules.RULES, **array_rules.RULES})
_IDENTITIES = frozenset(
    """Identity IdentityN StopGradient PreventGradient EnsureShape CheckNumerics CheckNumericsV2 ReadVariableOp
    PlaceholderWithDefault TensorListFromTensor TensorListStack""".split()
)
_TABLE_WRITES = ("LookupTableInsert", "LookupTableRemove", "LookupTableImport")
_VARIABLE_WRITES = ("AssignVariableOp", "AssignAddVariableOp", "AssignSubVariableOp", "ResourceScatter")
_EMPTY_LIST = Shared(variable="empty list")
_MAP_FN = re.compile(r"(^|/)map(_\d+)?/while$")
_MAX_LOOP_PASSES = 8


# A tensor list has the value of its stacked elements.
@_RULES.register("TensorListGetItem")
def _get_item(node: Node) -> Value:
    items = node.inputs[0]
    nonlinear(node.inputs[1:2])
    if not isinstance(items, Rows):
        return values.scaled(items)
    if items.axis == 0:
        raise Coupled
    return dataclasses.replace(items, axis=items.axis - 1)


@_RULES.register("TensorListSetItem")
def _set_item(node: Node) -> Value:
    items, index, item = node.inputs
    nonlinear([index])
    item = dataclasses.replace(item, axis=item.axis + 1) if isinstance(item, Rows) else item
    return _joined(node.op, items, item)


def _joined(op: tf.Operation, one: Value, other: Value) -> Value:
    try:
        return other if one == _EMPTY_LIST else values.joined(one, other)
    except Coupled:
        return Unknown(op, is_opaque=True)


class Interpreter:
    """One pass over a graph.

    Args:
        annotations: Overrides by `id` of a tensor.
        communicates: Whether the step calls `all_gather`, and so can compute positions in the global batch.

    Attributes:
        table_writes: Operations that modify a lookup table.
        variable_writes: Operations that write batch data to a `tf.Variable`, by the `id` of its handle.
    """

    def __init__(self, annotations: Mapping[int, Sequence[Annotation]], communicates: bool = False):
        self._annotations, self._communicates = annotations, communicates
        self._values: dict[int, Value] = {}
        self.table_writes: list[tf.Operation] = []
        self.variable_writes: dict[object, tf.Operation] = {}

    def value(self, tensor: object) -> Value:
        """Returns the abstract value of a tensor, a variable or a Python constant."""
        if not tf.is_symbolic_tensor(tensor):
            return Shared()
        return self._values.get(id(tensor)) or Unknown("it uses a tensor of another graph", is_opaque=True)

    def run(self, graph: tf.Graph, arguments: Sequence[Value] = ()) -> list[Value]:
        """Evaluates all operations of a graph and returns the values of its outputs."""
        bound = {id(tensor): value for tensor, value in zip(graph.inputs, arguments, strict=False)}
        for op in graph.get_operations():
            results = self._evaluate(Node(op, [self.value(tensor) for tensor in op.inputs]))
            for index, tensor in enumerate(op.outputs):
                value = bound.get(id(tensor)) or (results[index] if isinstance(results, list) else results)
                for annotation in self._annotations.get(id(tensor), ()):
                    value = annotation(value)
                self._values[id(tensor)] = value
        return [self.value(tensor) for tensor in graph.outputs]

    def _evaluate(self, node: Node) -> Value | list[Value]:
        try:
            return self._apply_rule(node)
        except Coupled as error:
            if all(map(values.is_constant, node.inputs)):
                return Shared()
            return values.unresolved(node.op, node.inputs, is_opaque=isinstance(error, Opaque))

    def _apply_rule(self, node: Node) -> Value | list[Value]:
        op, kind = node.op, node.op.type
        is_constant = all(map(values.is_constant, node.inputs))
        if kind in _IDENTITIES:
            return list(node.inputs)
        if kind == "Const":
            return Shared(is_zero=op.outputs[0].shape.rank == 0 and tf.get_static_value(op.outputs[0]) == 0)
        if kind == "Placeholder":
            return Shared(variable=id(op.outputs[0]))
        if kind == "Snapshot":  # Stands in for a result that only its annotation describes.
            return Unknown(op, is_opaque=True)
        if kind == "TensorListReserve":
            return _EMPTY_LIST
        if kind in ("PartitionedCall", "StatefulPartitionedCall"):
            return self._call(op, op.get_attr("f").name, node.inputs)
        if kind in ("If", "StatelessIf", "Case", "StatelessCase"):
            return self._branches(node)
        if kind in ("While", "StatelessWhile"):
            return self._loop(node)
        if kind.startswith(_TABLE_WRITES):
            self.table_writes.append(op)
        if kind.startswith(_VARIABLE_WRITES) and not is_constant and isinstance(node.inputs[0], Shared):
            self.variable_writes[node.inputs[0].variable] = op
        if unknown := values.merged_unknown(node.inputs):
            return unknown
        if size_rules.applies_to(node):
            return size_rules.RULES[kind](node)
        if is_constant:
            return node.inputs[0] if kind == "Cast" and op.outputs[0].dtype.is_floating else Shared()
        rules = _RULES
        if any(isinstance(value, (Positions, RowSplits)) for value in node.inputs):
            if self._communicates and kind == "AddV2" and (offset := _global_positions(node)):
                return offset
            rules = index_rules.RULES
        if kind not in rules:
            raise Coupled if kind in _RULES else Opaque
        return rules[kind](node)

    def _call(self, op: tf.Operation, name: str, arguments: Sequence[Value]) -> list[Value]:
        graph = compat.function_graph(op.graph, name)
        results = [] if graph is None else self.run(graph, arguments)
        return results + [Unknown(op, is_opaque=True)] * (len(op.outputs) - len(results))

    def _branches(self, node: Node) -> Value | list[Value]:
        op = node.op
        names = ("then_branch", "else_branch")
        branches = map(op.get_attr, names) if op.type.endswith("If") else op.get_attr("branches")
        results, *others = (self._call(op, branch.name, node.inputs[1:]) for branch in branches)
        if not values.is_constant(node.inputs[0]):
            return values.merged_unknown(node.inputs[:1]) or values.unresolved(op, node.inputs[:1])
        for other in others:
            results = [_joined(op, *pair) for pair in zip(results, other, strict=False)]
        return results

    def _loop(self, node: Node) -> Value | list[Value]:
        op, state = node.op, list(node.inputs)
        if _MAP_FN.search(op.name) and not values.is_constant(state[1]):
            return self._map_over_examples(node)
        for _ in range(_MAX_LOOP_PASSES):
            results = self._call(op, op.get_attr("body").name, state)
            previous, state = state, [_joined(op, *pair) for pair in zip(state, results, strict=False)]
            if state == previous:
                proceeds = self._call(op, op.get_attr("cond").name, state)[:1]
                return state if values.is_constant(proceeds[0]) else Unknown(op, is_opaque=True)
        raise Opaque

    def _map_over_examples(self, node: Node) -> Value | list[Value]:
        """Evaluates `tf.map_fn` over the batch: the body may use its own element, but nothing else of the batch."""
        op, arguments = node.op, list(node.inputs)
        if unknown := values.merged_unknown(arguments):
            return unknown
        layout = values.layout_of_length(arguments[1])
        for index, value in enumerate(arguments):
            if (
                op.inputs[index].dtype == tf.variant
                and isinstance(value, Rows)
                and not value.axis | value.degree
            ):
                layout, arguments[index] = layout.aligned_with(value.layout), Shared()
        results = self._call(op, op.get_attr("body").name, arguments)
        return [
            Rows(0, layout) if argument == _EMPTY_LIST and values.is_constant(result) else Unknown(op)
            for argument, result in zip(arguments, results, strict=False)
        ]


def _global_positions(node: Node) -> Rows | None:
    """Recognizes `tf.range(local_size) + offset`, with an offset that the step computed from a collective."""
    for index in (0, 1):
        positions = node.inputs[index]
        is_offset = values.is_constant(node.inputs[1 - index]) and node.static(1 - index) is None
        if isinstance(positions, Positions) and is_offset and not node.rank(1 - index):
            return positions.rows
    return None
