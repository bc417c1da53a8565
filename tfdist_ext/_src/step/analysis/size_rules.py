"""Rules for arithmetic on shapes, which track the entries that follow the batch size."""

from __future__ import annotations

import functools
import itertools
import operator
from collections.abc import Callable, Sequence

from tfdist_ext._src.step.analysis import values
from tfdist_ext._src.step.analysis.node import Node, Rules, nonlinear
from tfdist_ext._src.step.analysis.values import (
    Coupled,
    Opaque,
    Positions,
    Rows,
    RowSplits,
    Shared,
    Sizes,
    Value,
)

RULES = Rules()
_COMPARISONS = {
    "Equal": operator.eq,
    "NotEqual": operator.ne,
    "Less": operator.lt,
    "LessEqual": operator.le,
    "Greater": operator.gt,
    "GreaterEqual": operator.ge,
}
_ARITHMETIC: dict[str, Callable[[int, int], int | None]] = {
    "AddV2": operator.add,
    "Sub": operator.sub,
    "Mul": operator.mul,
    "FloorDiv": lambda a, b: a // b if b else None,
    "Maximum": max,
    "Minimum": min,
    **_COMPARISONS,
}


def applies_to(node: Node) -> bool:
    """Returns whether an operation computes with shapes."""
    if node.op.type in ("Shape", "ShapeN", "Size"):
        return True
    if node.op.type in ("TensorScatterUpdate", "PadV2", "SplitV"):
        return isinstance(node.inputs[0], Sizes)
    return node.op.type in RULES and all(
        not isinstance(value, (Rows, Positions, RowSplits))
        and (not isinstance(value, values.Total) or value.counts is not None)
        and (tensor.dtype.is_integer or tensor.dtype.is_bool)
        and tensor.shape.rank in (0, 1)
        and (tensor.shape.num_elements() or 0) <= 16
        for value, tensor in zip(node.inputs, node.op.inputs, strict=True)
    )


def _result(node: Node, entries: Sequence[Value]) -> Value:
    rank = node.op.outputs[0].shape.rank
    if rank not in (0, 1):
        return nonlinear(entries)
    return Sizes(tuple(entries)) if rank else entries[0]


def _shape_of(node: Node, index: int) -> list[Value]:
    value = node.inputs[index]
    if value == RowSplits():
        return [RowSplits("count")]
    value = value.rows if isinstance(value, Positions) else Rows() if isinstance(value, RowSplits) else value
    entries: list[Value] = [Shared(factor=size) for size in node.shape(index)]
    if isinstance(value, Rows):
        entries[value.axis] = values.length_of(value.layout)
    return entries


@RULES.register("Shape ShapeN")
def _shape(node: Node) -> list[Value]:
    return [Sizes(tuple(_shape_of(node, index))) for index in range(len(node.inputs))]


@RULES.register("Size Prod")
def _product(node: Node) -> Value:
    entries = _shape_of(node, 0) if node.op.type == "Size" else node.entries(0)
    one: Value = Shared(factor=1)
    return _result(node, [functools.reduce(functools.partial(_combined, "Mul"), entries, one)])


def _combined(kind: str, a: Value, b: Value) -> Value:
    one = Shared(factor=1)
    if kind == "Mul" and one in (a, b):
        return b if a == one else a
    if not isinstance(a, Shared) or not isinstance(b, Shared):
        if kind == "Mul":
            return values.multiplied([a, b])
        if kind == "AddV2":
            return values.added([a, b])
        raise Coupled
    known = None if a.factor is None or b.factor is None else _ARITHMETIC[kind](a.factor, b.factor)
    if kind == "Mul":
        return Shared(a.degree + b.degree, known)
    if kind == "FloorDiv":
        divides = a.factor is not None and b.factor and a.factor % b.factor == 0
        if a.degree != b.degree and not (a.degree > b.degree and divides):
            raise Coupled
        return Shared(a.degree - b.degree, known)
    if a.degree == b.degree or 0 in (a.factor, b.factor):
        return Shared(0 if kind in _COMPARISONS else max(a.degree, b.degree), known)
    if kind == "Maximum" and one in (a, b):  # A replica that contributes has at least one example.
        return b if a == one else a
    if kind in _COMPARISONS and Shared(factor=-1) in (a, b):
        return Shared(factor=known)
    if kind in ("AddV2", "Sub"):
        return values.added([a, b if kind == "AddV2" else values.scaled(b)])
    raise Coupled


def _zipped(node: Node) -> list[tuple[Value, ...]]:
    operands = [node.entries(index) for index in range(len(node.inputs))]
    length = max(map(len, operands)) if all(operands) else 0
    return list(
        zip(*(entries * length if len(entries) == 1 else entries for entries in operands), strict=True)
    )


@RULES.register(" ".join(_ARITHMETIC))
def _arithmetic(node: Node) -> Value:
    return _result(node, [_combined(node.op.type, a, b) for a, b in _zipped(node)])


@RULES.register("SelectV2")
def _select(node: Node) -> Value:
    def selected(condition: Value, a: Value, b: Value) -> Value:
        if isinstance(condition, Shared) and condition.factor is not None:
            return a if condition.factor else b
        return values.joined(a, b)

    return _result(node, [selected(*operands) for operands in _zipped(node)])


@RULES.register("BroadcastArgs")
def _broadcast(node: Node) -> Value:
    shorter, longer = sorted((node.entries(0), node.entries(1)), key=len)
    padded = (Shared(factor=1),) * (len(longer) - len(shorter)) + shorter
    return Sizes(
        tuple(a if a == b else _combined("Maximum", a, b) for a, b in zip(padded, longer, strict=True))
    )


@RULES.register("Pack ConcatV2")
def _concatenate(node: Node) -> Value:
    count = len(node.inputs) - (node.op.type == "ConcatV2")
    return _result(node, [entry for index in range(count) for entry in node.entries(index)])


@RULES.register("Reshape ExpandDims Squeeze")
def _reshape(node: Node) -> Value:
    nonlinear(node.inputs[1:])
    return _result(node, node.entries(0))


@RULES.register("Unpack")
def _unstack(node: Node) -> list[Value]:
    return list(node.entries(0))


@RULES.register("GatherV2")
def _gather(node: Node) -> Value:
    entries = node.entries(0)
    return _result(node, [entries[index] for index in node.integers(1)])


@RULES.register("TensorScatterUpdate")
def _update(node: Node) -> Value:
    entries = list(node.entries(0))
    for index, entry in zip(node.integers(1), node.entries(2), strict=True):
        entries[index] = entry
    return Sizes(tuple(entries))


@RULES.register("PadV2")
def _pad(node: Node) -> Value:
    before, after = node.integers(1)
    return Sizes(node.entries(2) * before + node.entries(0) + node.entries(2) * after)


@RULES.register("SplitV")
def _split(node: Node) -> list[Value]:
    entries, sizes = node.entries(0), node.integers(1)
    if min(sizes) < 0:
        raise Opaque
    return [Sizes(entries[a:b]) for a, b in itertools.pairwise([0, *itertools.accumulate(sizes)])]


@RULES.register("Slice")
def _slice(node: Node) -> Value:
    (start,), (size,) = node.integers(1), node.integers(2)
    return Sizes(node.entries(0)[start : None if size < 0 else start + size])


@RULES.register("StridedSlice")
def _strided_slice(node: Node) -> Value:
    entries, attribute = node.entries(0), node.op.get_attr
    if not node.rank():
        return _result(node, entries)
    if attribute("new_axis_mask") or attribute("ellipsis_mask"):
        raise Opaque
    (start,), (stop,), (stride,) = (node.integers(index) for index in (1, 2, 3))
    if attribute("shrink_axis_mask"):
        return entries[start]
    return Sizes(
        entries[None if attribute("begin_mask") else start : None if attribute("end_mask") else stop : stride]
    )
