"""Describes what a function of a custom loop has computed, in the same way for traced and for eager code."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import functools
import re
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import USES_ONLY_SHAPE, producers, reachable
from tfdist_ext._src.step.analysis import source_lines
from tfdist_ext._src.step.analysis.source_lines import Line

_MAX_RANK = 8
_SYMBOLIC_SCOPE = re.compile(r"(.*/)?gradients(_\d+)?/")
_READS = ("ReadVariableOp", "ResourceGather")
_SAMPLERS = ("Random", "Truncated", "StatelessRandomNormal", "StatelessRandomUniform", "StatelessTruncated")
SUM_OVER_REPLICAS, COLLECTIVE = "SumOverReplicas", "Collective"
SUMMING = ("BatchMatMulV2", "Einsum", "L2Loss", "MatMul", "Sum", "UnsortedSegmentSum")
REDUCING = (*SUMMING, "All", "Any", "EagerPyFunc", "EuclideanNorm", "Max", "Mean", "Min", "Prod")
SLICING = ("GatherV2", "Slice", "Split", "SplitV", "StridedSlice", "TensorListGetItem", "Unpack")
# A function is traced once and called by later steps, so these notes are attributes of its graph and its tensors.
_TABLES, _CALL, _NOTE = "tfdist_table_shapes", "tfdist_tape", "tfdist_collective"


class Origin(enum.Flag):
    """What a value is computed from."""

    NOTHING = 0
    EXAMPLES = enum.auto()
    """The examples of this replica, or their number."""
    NOISE = enum.auto()
    WEIGHTS = enum.auto()
    ALL_REPLICAS = enum.auto()
    """The result of a collective."""
    SHARE = enum.auto()
    """The replica's share of the global batch."""


class Form(enum.Enum):
    """How a value relates to the batch of a replica."""

    SHARED = enum.auto()
    """All replicas have the same."""
    SIZE = enum.auto()
    """It depends only on the shape of the batch."""
    ROWS = enum.auto()
    """It has a batch axis."""
    VALUE = enum.auto()
    """It belongs to one example, or to a reduction over them."""


@dataclasses.dataclass(eq=False)
class Node:
    """A tensor.

    Attributes:
        kind: The type of its operation, or "" if that is unknown.
        inputs: Those of its operation. A variable's read also has the gradients that were assigned to it.
        shape: Its static shape. It is `(None,)` if the rank is unknown.
        origin: What it is computed from.
        form: How it relates to the batch.
        constant: Its value, if it is one constant number.
        line: Returns the line of the user's code that computed it.
        handle: Identifies the variable, if it is the handle of one.
        tape: The call of `tape.gradient` that returned it, or None.
    """

    kind: str
    inputs: Sequence[Node]
    shape: tuple[int | None, ...]
    origin: Origin
    form: Form = Form.SHARED
    constant: float | None = None
    line: Callable[[], Line | None] = lambda: None
    handle: Hashable = None
    tape: Tape | None = None

    @property
    def is_local(self) -> bool:
        """Whether each replica has another value."""
        return self.form is not Form.SHARED


@dataclasses.dataclass(eq=False)
class Tape:
    """One call of `tape.gradient`.

    Attributes:
        targets: What it differentiates, weighted by `seeds`.
        seeds: Its `output_gradients`, which may continue another tape by the chain rule.
    """

    targets: Sequence[Node]
    seeds: Sequence[Node] = ()


class Accumulated(dict[Line | None, Node]):
    """The latest value with gradients that each line has assigned to one copy of a variable."""


_accumulated: weakref.WeakValueDictionary[Hashable, Accumulated] = weakref.WeakValueDictionary()


def accumulated_in(copy: tf.Variable) -> Accumulated:
    """Returns what later reads of a variable are computed from, for as long as the caller keeps it."""
    return _accumulated.setdefault(compat.tensor_id(copy.handle), Accumulated())


class Dataflow:
    """The nodes of one run of a function on one replica.

    Attributes:
        num_examples: The size of the replica's batch, if it is static.
    """

    def __init__(self, arguments: object = ()) -> None:
        self._nodes: dict[Hashable, Node] = {}
        self._tapes: dict[int, Tape] = {}
        self._results: dict[tuple[tf.Operation, tf.Graph], Dataflow] = {}
        kinds = (tf.Tensor, tf.RaggedTensor, tf.SparseTensor)
        batches = [
            one for one in tf.nest.flatten(arguments) if isinstance(one, kinds) and one.shape.rank != 0
        ]
        self.num_examples: int | None = _shape(batches[0])[0] if batches else None
        self.define(tf.nest.flatten(batches, expand_composites=True), Origin.EXAMPLES)

    def define(self, tensors: Iterable[object], origin: Origin) -> None:
        """Hides how some tensors were computed."""
        form = Form.ROWS if Origin.EXAMPLES in origin else Form.SHARED
        for tensor in tensors:
            if isinstance(tensor, tf.Tensor):
                self._nodes[compat.tensor_id(tensor)] = Node("", (), _shape(tensor), origin, form)

    def note_collective(self, results: Iterable[object], kind: str, arguments: object) -> None:
        """Marks tensors as the results of a `COLLECTIVE` or a `SUM_OVER_REPLICAS`."""
        given, line = _tensors(arguments), source_lines.current_line()
        for tensor in _tensors(list(results)):
            others = [one for one in given if one is not tensor]
            if tf.is_symbolic_tensor(tensor):
                setattr(tensor, _NOTE, (kind, others, line))
                self._nodes.pop(compat.tensor_id(tensor), None)
            else:
                self._nodes[compat.tensor_id(tensor)] = collective(kind, self.nodes(others), line)

    def note_tape(self, target: object, sources: object, gradients: object, seeds: object) -> None:
        """Records a call of `tape.gradient`."""
        found = _tensors(gradients)
        if found and tf.is_symbolic_tensor(found[0]):
            note_traced_tape(target, sources, gradients, seeds)
            return
        tape = Tape(self.nodes(_weighted(target, seeds)), self.nodes(seeds))
        for tensor in found:
            self._mark(tensor, self.node(tensor), tape)

    def _mark(self, tensor: tf.Tensor, node: Node, tape: Tape) -> None:
        # A copy, because the node of a function's result may be that of its argument.
        self._nodes[compat.tensor_id(tensor)] = dataclasses.replace(node, tape=tape)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Adds the operations that this thread executes eagerly. It keeps none of their tensors."""

        def note(kind: str | tf.Graph, inputs: Sequence[Any], outputs: Sequence[Any]) -> None:
            line = source_lines.current_line()
            nodes = [self.node(one) for one in inputs if isinstance(one, tf.Tensor)]
            if isinstance(kind, str):
                results = [
                    self._result(kind, nodes, one, i, lambda: line) for i, one in enumerate(outputs or ())
                ]
            else:
                results = list(map(self._inside(kind, nodes).node, kind.outputs))
            self._nodes.update(zip(map(compat.tensor_id, outputs or ()), results, strict=False))

        with compat.watching_eager_operations(note):
            yield

    def nodes(self, structure: object) -> list[Node]:
        """Returns the nodes of the dense tensors in a structure, and those of the values of sparse gradients."""
        return list(map(self.node, _tensors(structure)))

    def node(self, tensor: tf.Tensor) -> Node:
        """Returns the node of a tensor."""
        pending = [tensor]
        while pending:
            if compat.tensor_id(current := pending.pop()) in self._nodes:
                continue
            inputs, call = _inputs(current), _call_of(current)
            if missing := [
                one for one in _tensors([list(inputs), call]) if compat.tensor_id(one) not in self._nodes
            ]:
                pending += [current, *missing]
                continue
            node = self._create(current, [self._nodes[compat.tensor_id(one)] for one in inputs])
            self._nodes[compat.tensor_id(current)] = node
            if call is not None:
                self._mark(current, node, self._tapes.setdefault(id(call), Tape(*map(self.nodes, call))))
        return self._nodes[compat.tensor_id(tensor)]

    def _create(self, tensor: tf.Tensor, inputs: list[Node]) -> Node:
        if not tf.is_symbolic_tensor(tensor) or tensor.op.type == "Const":
            return self._constant(tensor)
        op, index = tensor.op, tensor.value_index
        if note := getattr(tensor, _NOTE, None):
            return collective(note[0], inputs, note[2])
        if op.type == "Placeholder":
            if inputs:
                return inputs[0]
            # An argument of a function, or a variable of a loop, that is still being traced.
            if tensor.dtype != tf.resource and _shape(tensor)[:1] in ((None,), (self.num_examples,)):
                return Node("", (), _shape(tensor), Origin.EXAMPLES, Form.ROWS)
        line = functools.partial(source_lines.line_of, op)
        if graphs := source_lines.functions_of(op):
            graphs = graphs[:1] if op.type.endswith("While") else graphs
            if all(index < len(graph.outputs) for graph in graphs):
                results = [self._call(op, graph, inputs).node(graph.outputs[index]) for graph in graphs]
                return results[0] if len(results) == 1 else self._result("Branches", results, tensor, 0, line)
        return self._result(op.type, inputs, tensor, index, line)

    def _call(self, op: tf.Operation, graph: Any, inputs: list[Node]) -> Dataflow:
        """Returns the nodes of a function, of a branch, or of the second iteration of a loop."""
        if (op, graph) not in self._results:
            inner = self._inside(graph, inputs[op.type.endswith(("If", "Case")) :])
            is_loop = op.type.endswith("While")
            self._results[op, graph] = self._inside(graph, inner.nodes(graph.outputs)) if is_loop else inner
        return self._results[op, graph]

    def _inside(self, graph: Any, inputs: Sequence[Node]) -> Dataflow:
        inner = Dataflow()
        inner.num_examples = self.num_examples
        inner._nodes = dict(zip(map(compat.tensor_id, graph.inputs), inputs, strict=False))
        return inner

    def _constant(self, tensor: tf.Tensor) -> Node:
        if tensor.dtype == tf.resource:
            return Node("Const", (), (), Origin.NOTHING, handle=compat.tensor_id(tensor))
        is_number = tensor.dtype.is_floating or tensor.dtype.is_integer
        is_small = is_number and 0 < tensor.shape.num_elements() <= _MAX_RANK
        numbers = np.ravel(tf.get_static_value(tensor)).tolist() if is_small else [None]
        # TensorFlow replaces the operation with a constant if the shape is static.
        is_shape = tf.is_symbolic_tensor(tensor) and re.search(r"(^|/)Shape(_\d+)?$", tensor.op.name)
        if is_shape and is_small and numbers[0] == self.num_examples:
            if numbers not in getattr(tensor.graph, _TABLES, ()):
                return Node("Shape", (), _shape(tensor), Origin.EXAMPLES, Form.SIZE)
        constant = numbers[0] if len(numbers) == 1 else None
        return Node("Const", (), _shape(tensor), Origin.NOTHING, constant=constant)

    def _result(
        self,
        kind: str,
        inputs: Sequence[Node],
        tensor: tf.Tensor,
        index: int,
        line: Callable[[], Line | None],
    ) -> Node:
        if kind == "IdentityN":  # A custom gradient also passes the arguments of its function through it.
            inputs = inputs[index : index + 1]
        elif kind in _READS and inputs:
            inputs = [*inputs, *_accumulated.get(inputs[0].handle, {}).values()]
        # The result of a collective gets the shape of a local tensor.
        sources = inputs[:1] if kind in ("Reshape", "SplitV") else inputs
        if kind in USES_ONLY_SHAPE and all(one.form is not Form.ROWS for one in inputs):
            sources = ()
        if kind in ("StridedSlice", "Unpack") and inputs[0].kind == "Shape":
            sources = () if (index if kind == "Unpack" else inputs[1].constant) else sources
        origin = functools.reduce(Origin.__or__, (node.origin for node in sources), Origin.NOTHING)
        if kind in _READS:
            origin |= Origin.WEIGHTS
        elif kind.startswith(_SAMPLERS):
            origin |= Origin.NOISE
        form = self._form(kind, sources, tensor) if origin & (Origin.EXAMPLES | Origin.NOISE) else Form.SHARED
        node = Node(kind, inputs, _shape(tensor), origin, form, line=line)
        if kind in ("Cast", "Identity") and inputs:
            node.constant, node.handle = inputs[0].constant, inputs[0].handle
        return node

    def _form(self, kind: str, inputs: Sequence[Node], tensor: tf.Tensor) -> Form:
        """Returns the form of a local result."""
        shape, size, forms = _shape(tensor), self.num_examples, {one.form for one in inputs}
        if kind in ("Rank", "Shape", "ShapeN", "Size"):
            return Form.SIZE
        may_have_rows = None in shape or size in shape
        if Form.ROWS not in forms:
            is_multiple = bool(size and shape and shape[0] and shape[0] % size == 0)
            is_sampled = kind.startswith(_SAMPLERS)
            is_new = is_sampled or kind in ("BroadcastTo", "Fill", "Range", "Tile") or Form.VALUE not in forms
            if (
                is_new
                and (may_have_rows or is_multiple)
                and (tensor.dtype != tf.int32 or kind == "Range" or is_sampled)
            ):
                return Form.ROWS
            return Form.VALUE if is_sampled or Form.VALUE in forms else Form.SIZE
        if tensor.dtype == tf.variant:  # A list of tensors.
            return Form.ROWS
        first = next(one for one in inputs if one.form is Form.ROWS)
        if kind in REDUCING:
            has_rows = may_have_rows or (shape and shape[:1] == first.shape[:1])
        elif kind in SLICING:
            is_part = len(shape) == len(first.shape) and shape[:1] != (1,)
            has_rows = (may_have_rows or is_part) and not _ends_after_one(kind, inputs)
        else:
            has_rows = True
        return Form.ROWS if shape and has_rows else Form.VALUE


def collective(kind: str, inputs: Sequence[Node], line: Line | None) -> Node:
    """Returns the node of a value that combines those of all replicas."""
    origin = Origin.ALL_REPLICAS
    if any(Origin.WEIGHTS in one.origin for one in inputs):
        origin |= Origin.WEIGHTS
    return Node(kind, inputs, (None,), origin, line=lambda: line)


def note_traced_tape(target: object, sources: object, gradients: object, seeds: object) -> None:
    """Records a call of `tape.gradient` in the graph that is being traced."""
    pairs = zip(tf.nest.flatten(sources), tf.nest.flatten(gradients), strict=False)
    shapes = [list(one.shape) for one, rows in pairs if isinstance(rows, tf.IndexedSlices)]
    call, graph = (_tensors(_weighted(target, seeds)), _tensors(seeds)), tf.compat.v1.get_default_graph()
    setattr(graph, _TABLES, [*getattr(graph, _TABLES, ()), *shapes])
    for tensor in filter(tf.is_symbolic_tensor, _tensors(gradients)):
        setattr(tensor, _CALL, call)


def _call_of(tensor: tf.Tensor) -> tuple[list[tf.Tensor], list[tf.Tensor]] | None:
    """Returns the targets and seeds of the call of `tape.gradient` or `tf.gradients` that has computed a tensor."""
    is_unknown = tf.is_symbolic_tensor(tensor) and not hasattr(tensor, _CALL)
    if is_unknown and (scope := _SYMBOLIC_SCOPE.match(tensor.op.name)):
        backward = [op for op in tensor.graph.get_operations() if op.name.startswith(scope[0])]
        forward = dict.fromkeys(filter(None, map(compat.forward_operation, backward)))
        inner = set(reachable([one for op in forward for one in producers(op)], producers))
        # A sum has no backward operation, so its terms become separate targets.
        call = ([op.outputs[0] for op in forward if op not in inner], list[tf.Tensor]()) if forward else None
        for result in (one for op in backward for one in op.outputs if not hasattr(one, _CALL)):
            setattr(result, _CALL, call)
    return getattr(tensor, _CALL, None)


def _weighted(target: object, seeds: object) -> object:
    """Returns the losses that have the gradients of a target with `output_gradients`."""
    if seeds is None:
        return target
    pairs = zip(tf.nest.flatten(target), tf.nest.flatten(seeds), strict=False)
    return [
        one * seed if isinstance(one, tf.Tensor) and one.dtype.is_floating and seed is not None else one
        for one, seed in pairs
    ]


def _ends_after_one(kind: str, inputs: Sequence[Node]) -> bool:
    """Returns whether an operation is `x[i : i + 1]`."""
    ends = inputs[2].inputs[:1] if kind == "StridedSlice" else ()
    return any(end.kind == "AddV2" and any(one.constant == 1 for one in end.inputs) for end in ends)


def _tensors(structure: object) -> list[tf.Tensor]:
    leaves = (one.values if isinstance(one, tf.IndexedSlices) else one for one in tf.nest.flatten(structure))
    return [one for one in leaves if isinstance(one, tf.Tensor)]


def _inputs(tensor: tf.Tensor) -> Sequence[tf.Tensor]:
    if not tf.is_symbolic_tensor(tensor):
        return ()
    if note := getattr(tensor, _NOTE, None):
        return note[1]
    if tensor.op.type == "Placeholder":
        captures = tensor.graph.captures if isinstance(tensor.graph, compat.FuncGraph) else ()
        return [outer for outer, inner in captures if inner is tensor]
    return tensor.op.inputs


def _shape(tensor: tf.Tensor) -> tuple[int | None, ...]:
    return (None,) if tensor.shape.rank is None else tuple(tensor.shape)
