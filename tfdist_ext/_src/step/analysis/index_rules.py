"""Rules for operations on local row numbers: boolean masks, per-example indexing, and sparse and ragged batches."""

from __future__ import annotations

import dataclasses

import tensorflow as tf

from tfdist_ext._src.step.analysis import array_rules, math_rules, values
from tfdist_ext._src.step.analysis.node import Node, Rules, nonlinear
from tfdist_ext._src.step.analysis.values import (
    Coupled,
    Layout,
    Opaque,
    Positions,
    Rows,
    RowSplits,
    Shared,
    Value,
)

RULES = Rules()
# The values of ragged and sparse batches: their number per example depends on the data.
ELEMENTS = Rows(0, Layout(selection="elements"))


def _positions(node: Node, index: int) -> Positions:
    value = node.inputs[index]
    if not isinstance(value, Positions):
        raise Opaque
    return value


def _rows(value: Value | list[Value], axis: int | None = None) -> Rows:
    if not isinstance(value, Rows) or value.degree or axis not in (None, value.axis):
        raise Coupled
    return value


def _on_rows(node: Node) -> Rows:
    return _rows(array_rules.RULES[node.op.type](node.with_input(0, _positions(node, 0).rows)))


@RULES.register("Cast")
def _cast(node: Node) -> Value:
    if node.op.outputs[0].dtype.size < 4:  # Row numbers do not survive narrower types.
        raise Coupled
    return node.inputs[0]


@RULES.register("ZerosLike OnesLike")
def _constant_like(node: Node) -> Value:
    return _on_rows(node)


@RULES.register("Reshape ExpandDims Squeeze Tile BroadcastTo Transpose")
def _rearrange(node: Node) -> Value:
    positions = _positions(node, 0)
    keeps_columns = node.op.type != "Transpose" and node.op.outputs[0].shape[-1:] == node.shape()[-1:]
    if positions.is_coordinates and not keeps_columns:
        raise Opaque
    return dataclasses.replace(positions, rows=_on_rows(node))


@RULES.register("Pack ConcatV2")
def _make_coordinates(node: Node) -> Value:
    positions = _positions(node, 0)
    if len(node.inputs) == 1 and not positions.is_coordinates:
        return dataclasses.replace(positions, rows=_on_rows(node))
    if node.op.type == "Pack":
        is_first_column = node.op.get_attr("axis") in (-1, node.rank()) and not positions.is_coordinates
    else:
        is_first_column = node.integers(-1)[0] in (-1, node.rank() - 1) and _is_coordinates(node, 0)
    if not is_first_column:
        raise Coupled
    return Positions(_on_rows(node), positions.target, is_coordinates=True)


def _is_coordinates(node: Node, index: int) -> bool:
    return _positions(node, index).is_coordinates or node.shape(index)[-1] == 1


@RULES.register("StridedSlice")
def _slice(node: Node) -> Value:
    if node.inputs[0] == RowSplits():
        bounds = (*node.integers(1), *node.integers(2), *node.integers(3))
        if bounds not in ((1, 0, 1), (0, -1, 1)):
            raise Opaque
        return RowSplits("limits" if bounds[0] else "starts")
    positions = _positions(node, 0)
    if not positions.is_coordinates:
        return dataclasses.replace(positions, rows=_on_rows(node))
    if node.rank() != 2 or node.integers(3) != [1, 1] or node.op.get_attr("new_axis_mask"):
        raise Opaque
    column = node.integers(1)[1]
    if column < 0:
        raise Opaque
    if column:
        return _on_rows(node)
    return Positions(_on_rows(node), positions.target, not node.op.get_attr("shrink_axis_mask"))


@RULES.register("Mul")
def _broadcast_by_ones(node: Node) -> Value:
    """`tf.meshgrid` broadcasts row numbers by multiplying them with ones."""
    positions, ones = _positions(node, 0), node.op.inputs[1].op
    if positions.is_coordinates or ones.type != "Fill" or tf.get_static_value(ones.inputs[1]) != 1:
        raise Coupled
    return Positions(_rows(math_rules.RULES["Mul"](node.with_input(0, positions.rows))), positions.target)


@RULES.register("Sub")
def _difference_of_splits(node: Node) -> Value:
    if list(node.inputs) == [RowSplits("limits"), RowSplits("starts")]:
        return Rows()
    if node.inputs[0] == RowSplits("count") and node.integers(1) == [1]:
        return Shared(1, 1)
    raise Coupled


@RULES.register("GatherV2 GatherNd")
def _gather_own_rows(node: Node) -> Value:
    positions = _positions(node, 1)
    if node.op.type == "GatherNd":
        is_valid = _is_coordinates(node, 1)
    else:
        is_valid = node.integers(2) == [0] and not positions.is_coordinates
    if not is_valid:
        raise Coupled
    _rows(node.inputs[0], 0).layout.aligned_with(positions.target)
    return positions.rows


@RULES.register("CropAndResize")
def _crop_own_images(node: Node) -> Value:
    positions = _positions(node, 2)
    nonlinear(node.inputs[3:])
    _rows(node.inputs[0], 0).layout.aligned_with(positions.target)
    return Rows(0, _rows(node.inputs[1], 0).layout.aligned_with(positions.rows.layout))


def _scattered(node: Node, indices: int, updates: int, destination: Value) -> Rows:
    positions = _positions(node, indices)
    if node.rank(updates):
        _rows(node.inputs[updates], positions.rows.axis).layout.aligned_with(positions.rows.layout)
    else:
        nonlinear([node.inputs[updates]])
    return Rows(0, _rows(destination, 0).layout.aligned_with(positions.target))


@RULES.register("TensorScatterUpdate TensorScatterAdd TensorScatterSub TensorScatterMax TensorScatterMin")
def _scatter_into(node: Node) -> Value:
    if not _is_coordinates(node, 1):
        raise Coupled
    return _scattered(node, 1, 2, node.inputs[0])


@RULES.register("ScatterNd SparseToDense")
def _scatter(node: Node) -> Value:
    updates, shape = (1, 2) if node.op.type == "ScatterNd" else (2, 1)
    nonlinear(node.inputs[3:])
    if not _is_coordinates(node, 0):
        raise Coupled
    return _scattered(node, 0, updates, array_rules.rows_of_shape(node.entries(shape)))


@RULES.register("UnsortedSegmentSum UnsortedSegmentMax UnsortedSegmentMin UnsortedSegmentProd")
def _reduce_by_example(node: Node) -> Value:
    if _positions(node, 1).is_coordinates:
        raise Coupled
    return _scattered(node, 1, 0, Rows(0, values.layout_of_length(node.inputs[2])))


@RULES.register("SparseTensorDenseMatMul")
def _sparse_matmul(node: Node) -> Value:
    nonlinear(node.inputs[3:])
    if node.op.get_attr("adjoint_a"):
        raise Coupled
    return _scattered(node, 0, 1, array_rules.rows_of_shape(node.entries(2)))


@RULES.register("RaggedTensorToTensor")
def _pad_ragged(node: Node) -> Value:
    # Without a fixed width, the padding depends on the longest example of the batch.
    if list(node.inputs[3:]) != [RowSplits()] or not node.op.outputs[0].shape[1:].is_fully_defined():
        raise Opaque
    nonlinear(node.inputs[2:3])
    _rows(node.inputs[1], 0).layout.aligned_with(ELEMENTS.layout)
    return Rows()
