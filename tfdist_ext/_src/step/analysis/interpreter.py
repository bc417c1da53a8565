"""Evaluates a traced graph on abstract values, including its functions, branches and loops."""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import TypeAlias

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import reachable
from tfdist_ext._src.step.analysis import array_rules, index_rules, math_rules, size_rules, values
from tfdist_ext._src.step.analysis.node import Node, Rules, nonlinear
from tfdist_ext._src.step.analysis.values import (
    Coupled,
    Opaque,
    Positions,
    Request,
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
_READERS = ("IteratorGetNext", "QueueDequeue")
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


@dataclasses.dataclass(frozen=True)
class _Cell:
    """Identifies a variable that exists only during the step; see `step/cells.py`."""

    name: int


def _joined(op: tf.Operation, one: Value, other: Value, join: Callable[..., Value] = values.joined) -> Value:
    try:
        return other if one == _EMPTY_LIST else join(one, other)
    except Coupled:
        return Unknown(op, is_opaque=True)


class Interpreter:
    """One pass over a graph.

    Args:
        annotations: Overrides by `id` of a tensor.
        communicates: Whether the step calls `all_gather`, and so can compute positions in the global batch.

    Attributes:
        table_writes: Operations that modify a lookup table.
        variable_writes: Operations that write to a `tf.Variable`, by the `id` of its handle.
        batch_writes: Those of them that depend on the batch.
        reads: Operations that advance an iterator.
        maps: The loops over the examples of the batch.
        scalable: By `id`, the calls whose result can be rescaled to its single-device value. Annotations fill it.
        control: The value that decides whether the current operation runs.
        outermost: The operation of the outermost graph that is being evaluated.
    """

    def __init__(self, annotations: Mapping[int, Sequence[Annotation]], communicates: bool = False):
        self._annotations, self._communicates = annotations, communicates
        self._values: dict[int, Value] = {}
        self.table_writes: list[tf.Operation] = []
        self.variable_writes: dict[object, tf.Operation] = {}
        self.batch_writes: dict[object, tf.Operation] = {}
        self.reads: list[tf.Operation] = []
        self.maps: set[tf.Operation] = set()
        self.scalable: dict[int, Hashable] = {}
        self.control: Value = Shared()
        self.outermost: tf.Operation | None = None
        self._cells: dict[_Cell, Value] = {}

    @property
    def has_effects(self) -> bool:
        """Whether the graph changes a variable, a table or an iterator."""
        return bool(self.table_writes or self.variable_writes or self.reads)

    @property
    def all_values(self) -> Iterable[Value]:
        """The values of all tensors so far."""
        return self._values.values()

    def value(self, tensor: object) -> Value:
        """Returns the abstract value of a tensor, a variable or a Python constant."""
        if not tf.is_symbolic_tensor(tensor):
            return Shared()
        return self._values.get(id(tensor)) or Unknown("it uses a tensor of another graph", is_opaque=True)

    def run(self, graph: tf.Graph, arguments: Sequence[Value] = ()) -> list[Value]:
        """Evaluates all operations of a graph and returns the values of its outputs."""
        bound = {id(tensor): value for tensor, value in zip(graph.inputs, arguments, strict=False)}
        is_outermost = self.outermost is None
        for op in graph.get_operations():
            if is_outermost:
                self.outermost = op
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
            unknown = values.unresolved(node.op, node.inputs, is_opaque=isinstance(error, Opaque))
            # Rescaling needs no communication, and may suffice.
            return dataclasses.replace(
                unknown, requests=frozenset(self._rescalings(node.op)) or unknown.requests
            )

    def _rescalings(self, op: tf.Operation) -> set[Request]:
        """Returns the requests that make the operands independent of the local batch size, as `size - 1` needs."""

        def operands(op: tf.Operation) -> list[tf.Tensor]:
            return [tensor for tensor in op.inputs if values.follows_size(self.value(tensor))]

        def sources(op: tf.Operation) -> list[tf.Operation]:
            return [tensor.op for tensor in operands(op) if id(tensor) not in self.scalable]

        found = [id(tensor) for one in reachable([op], sources) for tensor in operands(one)]
        return {Request(self.scalable[key], 0, False) for key in found if key in self.scalable}

    def _access_cell(self, node: Node, cell: _Cell) -> Value:
        if node.op.type == "AssignVariableOp":
            self._cells[cell] = node.inputs[1] if values.is_constant(self.control) else self.control
        return self._cells[cell]

    def _note_effects(self, node: Node) -> None:
        op = node.op
        if op.type.startswith(_TABLE_WRITES):
            self.table_writes.append(op)
        elif op.type.startswith(_READERS):
            self.reads.append(op)
        elif op.type.startswith(_VARIABLE_WRITES) and isinstance(handle := node.inputs[0], Shared):
            self.variable_writes[handle.variable] = op
            if not all(map(values.is_constant, (self.control, *node.inputs))):
                self.batch_writes[handle.variable] = op

    @contextlib.contextmanager
    def _controlled_by(self, op: tf.Operation, predicate: Value) -> Iterator[Value]:
        outer = self.control
        if not values.is_constant(predicate):
            own = values.merged_unknown([predicate]) or values.unresolved(op, [predicate])
            self.control = values.merged_unknown([outer, own]) or own
        try:
            yield self.control
        finally:
            self.control = outer

    def _join_cells(self, op: tf.Operation, others: Mapping[_Cell, Value]) -> None:
        for cell, other in others.items():
            self._cells[cell] = _joined(op, other, self._cells[cell], values.joined_states)

    def _apply_rule(self, node: Node) -> Value | list[Value]:
        op, kind = node.op, node.op.type
        is_constant = all(map(values.is_constant, node.inputs))
        handle = node.inputs[0] if node.inputs else None
        if kind == "VarHandleOp":
            return Shared(variable=_Cell(id(op.outputs[0])))
        if isinstance(handle, Shared) and isinstance(handle.variable, _Cell) and kind.endswith("VariableOp"):
            return self._access_cell(node, handle.variable)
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
        self._note_effects(node)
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
        before, outcomes, states = self._cells, [], []
        with self._controlled_by(op, node.inputs[0]) as control:
            for branch in branches:
                self._cells = dict(before)
                outcomes.append(self._call(op, branch.name, node.inputs[1:]))
                states.append(self._cells)
        for state in states[:-1]:
            self._join_cells(op, state)
        if not values.is_constant(node.inputs[0]):
            return control
        results, *others = outcomes
        for other in others:
            results = [_joined(op, *pair) for pair in zip(results, other, strict=False)]
        return results

    def _loop(self, node: Node) -> Value | list[Value]:
        op, state = node.op, list(node.inputs)
        if _MAP_FN.search(op.name) and not values.is_constant(state[1]):
            return self._map_over_examples(node)
        for _ in range(_MAX_LOOP_PASSES):
            cells = dict(self._cells)
            proceeds = self._call(op, op.get_attr("cond").name, state)[0]
            is_agreed = values.is_constant(proceeds)
            with self._controlled_by(op, proceeds if is_agreed else Unknown(op, is_opaque=True)):
                results = self._call(op, op.get_attr("body").name, state)
            self._join_cells(op, cells)
            previous, state = state, [_joined(op, *pair) for pair in zip(state, results, strict=False)]
            if state == previous and cells == self._cells:
                return state if is_agreed else Unknown(op, is_opaque=True)
        self._cells = dict.fromkeys(self._cells, Unknown(op, is_opaque=True))
        raise Opaque

    def _map_over_examples(self, node: Node) -> Value | list[Value]:
        """Evaluates `tf.map_fn` over the batch: the body may use its own element, but nothing else of the batch."""
        op, arguments = node.op, list(node.inputs)
        self.maps.add(op)
        # The body runs first with what it receives, so that its effects are noted whatever the outcome.
        with self._controlled_by(op, Unknown(op)):
            self._call(op, op.get_attr("body").name, arguments)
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
        with self._controlled_by(op, Unknown(op)):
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
