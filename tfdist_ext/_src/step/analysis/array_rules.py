"""Rules for operations that create, reshape, slice and index tensors."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Hashable, Sequence

from tfdist_ext._src.step.analysis import values
from tfdist_ext._src.step.analysis.node import Node, Rules, linear, nonlinear, stacked
from tfdist_ext._src.step.analysis.values import Coupled, Layout, Opaque, Positions, Rows, Shared, Value

RULES = Rules()


def rows_of_shape(entries: Sequence[Value]) -> Rows:
    """Returns a tensor of constants or noise whose shape has one entry that follows the batch size."""
    varying = [axis for axis, entry in enumerate(entries) if not values.is_constant(entry)]
    if len(varying) != 1:
        raise Coupled
    return Rows(varying[0], values.layout_of_length(entries[varying[0]]))


def _factor(value: Value) -> int | None:
    return value.factor if isinstance(value, Shared) else None


def _known_product(sizes: Sequence[int | None]) -> int:
    return math.prod(size for size in sizes if size is not None)


@RULES.register(
    """RandomUniform RandomUniformInt RandomStandardNormal TruncatedNormal RandomGamma RandomPoissonV2
    StatelessRandomUniformV2 StatelessRandomUniformIntV2 StatelessRandomUniformFullIntV2 StatelessRandomNormalV2
    StatelessTruncatedNormalV2"""
)
def _noise(node: Node) -> Value:
    nonlinear(node.inputs[1:])
    return rows_of_shape(node.entries(0))


@RULES.register("StatelessRandomGammaV3 StatelessRandomBinomial StatelessRandomPoisson")
def _noise_with_parameters(node: Node) -> Value:
    result = rows_of_shape(node.entries(0))
    axes = range(-len(node.entries(0)), 0)
    parameters = {
        i: range(-node.rank(i), 0) for i, value in enumerate(node.inputs) if isinstance(value, Rows)
    }
    return node.with_input(0, result).propagate({0: axes, **parameters}, axes)


@RULES.register("RngReadAndSkip Rank")
def _independent(node: Node) -> Value:
    return Shared()


@RULES.register("ZerosLike OnesLike")
def _constant_like(node: Node) -> Value:
    operand = node.inputs[0]
    if isinstance(operand, Rows):
        return Rows(operand.axis, dataclasses.replace(operand.layout, is_exchangeable=True))
    if isinstance(operand, values.Sizes):
        return values.Sizes((Shared(factor=int(node.op.type == "OnesLike")),) * len(operand.entries))
    return Shared(is_zero=node.op.type == "ZerosLike")


@RULES.register("Fill BroadcastTo")
def _broadcast_to(node: Node) -> Value:
    data, shape = (1, 0) if node.op.type == "Fill" else (0, 1)
    axes = range(-len(node.entries(shape)), 0)
    if not values.is_constant(node.inputs[shape]):
        node = node.with_input(shape, rows_of_shape(node.entries(shape)))
    elif isinstance(node.inputs[data], Rows):
        raise Coupled
    return node.propagate({data: range(-node.rank(data), 0), shape: axes}, axes, linear)


@RULES.register("Tile")
def _tile(node: Node) -> Value:
    operand, multiples = node.inputs[0], node.entries(1)
    if not values.is_constant(node.inputs[1]):
        if isinstance(operand, Rows):
            raise Coupled
        axes = node.axes()
        return node.with_input(1, rows_of_shape(multiples)).propagate({0: axes, 1: axes}, axes, linear)
    if not isinstance(operand, Rows):
        return values.scaled(operand)
    times = _factor(multiples[operand.axis])
    if times is None:
        raise Opaque
    return dataclasses.replace(
        operand, layout=Layout(operand.layout.blocks * times, operand.layout.selection)
    )


@RULES.register("Reshape")
def _reshape(node: Node) -> Value:
    operand = node.inputs[0]
    if not isinstance(operand, Rows):
        return linear(node.inputs)
    entries, source, blocks = node.entries(1), node.shape(), operand.layout.blocks
    target = [_factor(entry) for entry in entries]
    is_inferred = values.is_constant(node.inputs[1])
    if is_inferred and -1 not in target:
        raise Coupled
    axis = target.index(-1) if is_inferred else rows_of_shape(entries).axis
    if -1 in target[:axis]:
        example = [
            _factor(values.length_of(operand.layout)),
            *source[: operand.axis],
            *source[operand.axis + 1 :],
        ]
        if None in example or None in target:
            raise Opaque
        target[target.index(-1)] = _rows_per_example(example, [size for size in target if size != -1])
    # In memory, the tensor is a sequence of chunks that each hold all examples in order.
    outer, new_outer = source[: operand.axis], target[:axis]
    if outer.count(None) != new_outer.count(None):
        raise Opaque
    if _known_product(outer) != _known_product(new_outer):
        count, remainder = divmod(_known_product(outer) * len(blocks), _known_product(new_outer))
        if remainder or len(set(blocks)) > 1:
            raise Coupled
        blocks = blocks[:1] * count
    if is_inferred or (len(blocks) > 1 and (target[axis] is None or None in blocks)):
        blocks = tuple(
            _rows_per_example([n, *source[operand.axis + 1 :]], target[axis + 1 :]) for n in blocks
        )
    elif len(blocks) == 1:
        blocks = (target[axis],)
    else:
        blocks = _rescaled(blocks, target[axis])
    # Constants that differ along another axis form a pattern once that axis is merged with the batch axis.
    is_exchangeable = (
        operand.layout.is_exchangeable and blocks == operand.layout.blocks and None not in blocks
    )
    return Rows(
        axis, operand.layout if is_exchangeable else Layout(blocks, operand.layout.selection), operand.degree
    )


def _rows_per_example(example: list[int | None], row: list[int | None]) -> int | None:
    if None in row or -1 in row:
        # The dynamic sizes of a row come from the example's own shape, as in `[-1, length, width]`.
        if None not in example:
            raise Opaque
        return None
    count, remainder = divmod(_known_product(example), _known_product(row) or 1)
    if remainder:
        raise Opaque if None in example else Coupled
    return None if None in example else count


def _rescaled(blocks: tuple[int | None, ...], length: int | None) -> tuple[int | None, ...]:
    known = [block for block in blocks if block]
    if length is None or len(known) < len(blocks):
        return (None,) * len(blocks)
    if any(block * length % sum(known) for block in known):
        raise Coupled
    return tuple(block * length // sum(known) for block in known)


@RULES.register("Transpose ConjugateTranspose")
def _transpose(node: Node) -> Value:
    return node.propagate({0: node.axes()}, [axis % node.rank() for axis in node.integers(1)], linear)


def _with_new_axis(node: Node, axis: int) -> list[Hashable]:
    axes = node.axes()
    axes.insert(axis % (len(axes) + 1), None)
    return axes


@RULES.register("ExpandDims")
def _expand(node: Node) -> Value:
    return node.propagate({0: node.axes()}, _with_new_axis(node, node.integers(1)[0]), linear)


@RULES.register("OneHot")
def _one_hot(node: Node) -> Value:
    return node.propagate({0: node.axes()}, _with_new_axis(node, node.op.get_attr("axis")))


@RULES.register("Pack")
def _stack(node: Node) -> Value:
    labels = {index: node.axes(index) for index in range(len(node.inputs))}
    return node.propagate(labels, _with_new_axis(node, node.op.get_attr("axis")), stacked)


@RULES.register("Squeeze Unpack")
def _remove_axes(node: Node) -> Value:
    removed = [node.op.get_attr("axis")] if node.op.type == "Unpack" else node.op.get_attr("squeeze_dims")
    axes = node.axes(mixing=removed or [axis for axis, size in enumerate(node.shape()) if size == 1])
    return node.propagate({0: axes}, [axis for axis in axes if axis is not None], linear)


@RULES.register("ConcatV2")
def _concatenate(node: Node) -> Value:
    parts, axis = node.inputs[:-1], node.integers(-1)[0] % node.rank()
    batches = [part for part in parts if isinstance(part, Rows) and part.axis == axis]
    if len(batches) == len(parts) and len({part.degree for part in batches}) == 1:
        selections = tuple(part.layout.selection for part in batches)
        blocks = tuple(block for part in batches for block in part.layout.blocks)
        return Rows(axis, Layout(blocks, selections if any(selections) else None), batches[0].degree)
    axes = node.axes(mixing=[axis])
    return node.propagate(dict.fromkeys(range(len(parts)), axes), axes, stacked)


def _block_range(rows: Rows, start: Value | None, stop: Value | None) -> Layout:
    """Returns the layout of a slice of the batch axis, which must consist of whole blocks."""
    blocks = rows.layout.blocks

    def boundary(position: Value) -> int:
        if _factor(position) == 0:
            return 0
        for count in range(1, len(blocks) + 1):
            if _factor(position) and position == values.length_of(
                Layout(blocks[:count], rows.layout.selection)
            ):
                return count
        raise Coupled

    selected = blocks[0 if start is None else boundary(start) : None if stop is None else boundary(stop)]
    return dataclasses.replace(rows.layout, blocks=selected)


@RULES.register("Split SplitV")
def _split(node: Node) -> Value | list[Value]:
    data, count = int(node.op.type == "Split"), len(node.op.outputs)
    operand, axis = node.inputs[data], node.integers(0 if data else 2)[0] % node.rank(data)
    if not isinstance(operand, Rows) or operand.axis != axis:
        axes = node.axes(data, mixing=[axis])
        return node.propagate({data: axes}, axes, linear)
    length = _factor(values.length_of(operand.layout))
    if length is None or (data and length % count):
        raise Coupled
    parts: list[Value] = []
    start = 0
    for size in [Shared(1, length // count)] * count if data else node.entries(1):
        stop = start + (values.layout_of_length(size).blocks[0] or length + 1)
        parts.append(Rows(axis, _block_range(operand, Shared(1, start), Shared(1, stop)), operand.degree))
        start = stop
    return parts


@RULES.register("StridedSlice")
def _strided_slice(node: Node) -> Value:
    operand = node.inputs[0]
    if not isinstance(operand, Rows):
        return linear(node.inputs)

    def has(mask: str, index: int) -> bool:
        return bool(node.op.get_attr(f"{mask}_mask") >> index & 1)

    starts, stops, strides = (node.entries(index) for index in (1, 2, 3))
    num_named = sum(not has("new_axis", i) and not has("ellipsis", i) for i in range(len(starts)))
    axis, new_axis, layout = 0, operand.axis, operand.layout
    for index, (start, stop, stride) in enumerate(zip(starts, stops, strides, strict=True)):
        if has("ellipsis", index):
            axis += node.rank() - num_named
        elif has("new_axis", index):
            new_axis += axis <= operand.axis
        else:
            if axis != operand.axis:
                nonlinear([start, stop, stride])
                new_axis -= axis < operand.axis and has("shrink_axis", index)
            elif has("shrink_axis", index) or stride != Shared(factor=1):
                raise Coupled
            else:
                bounds = None if has("begin", index) else start, None if has("end", index) else stop
                layout = _block_range(operand, *bounds)
            axis += 1
    return Rows(new_axis, layout, operand.degree)


@RULES.register("Slice")
def _slice(node: Node) -> Value:
    operand = node.inputs[0]
    if not isinstance(operand, Rows):
        return linear(node.inputs)
    starts, sizes = list(node.entries(1)), list(node.entries(2))
    start, size = starts.pop(operand.axis), sizes.pop(operand.axis)
    nonlinear([*starts, *sizes])
    if _factor(start) != 0 or size not in (Shared(factor=-1), values.length_of(operand.layout)):
        raise Coupled
    if size == Shared(1):  # Two unknown multiples of the batch size need not be equal.
        raise Opaque
    return operand


@RULES.register("XlaDynamicUpdateSlice")
def _update_slice(node: Node) -> Value:
    operand, update = node.inputs[:2]
    if not isinstance(operand, Rows) or not isinstance(update, Rows):
        raise Coupled
    # The start is clamped, so an update that is as long as the batch axis covers it.
    length = _factor(values.length_of(operand.layout))
    if length is None or length != _factor(values.length_of(update.layout)):
        raise Coupled
    return node.propagate({0: node.axes(), 1: node.axes()}, node.axes())


@RULES.register("SpaceToBatchND BatchToSpaceND")
def _move_blocks(node: Node) -> Value:
    """Dilated convolutions concatenate one batch for each offset within a spatial block."""
    operand, count = node.inputs[0], math.prod(node.integers(1))
    nonlinear(node.inputs[1:])
    if not isinstance(operand, Rows) or operand.axis or operand.layout.selection is not None:
        raise Coupled
    blocks = operand.layout.blocks
    if node.op.type == "SpaceToBatchND":
        return Rows(0, Layout(blocks * count), operand.degree)
    if blocks[: len(blocks) // count] * count != blocks:
        raise Coupled
    return Rows(0, Layout(blocks[: len(blocks) // count]), operand.degree)


@RULES.register("Pad PadV2 MirrorPad")
def _pad(node: Node) -> Value:
    operand, paddings = node.inputs[0], node.op.inputs[1].op
    if not isinstance(operand, Rows):
        return nonlinear(node.inputs)
    if paddings.type == "Pack" and paddings.get_attr("axis") == 0:  # Other axes may be padded dynamically.
        of_batch = Node(paddings, [Shared()] * len(paddings.inputs)).integers(operand.axis)
    else:
        of_batch = node.integers(1)[2 * operand.axis : 2 * operand.axis + 2]
    axes = node.axes(mixing=[operand.axis] if any(of_batch) else [])
    return node.propagate({0: axes}, axes)


@RULES.register("ReverseSequence")
def _reverse_sequence(node: Node) -> Value:
    axes = node.axes(mixing=[node.op.get_attr("seq_dim")])
    return node.propagate({0: axes, 1: [node.op.get_attr("batch_dim")]}, axes, linear)


@RULES.register("GatherV2")
def _gather(node: Node) -> Value:
    axis, shared = node.integers(2)[0] % node.rank(), node.op.get_attr("batch_dims")
    shared += node.rank(1) if shared < 0 else 0
    table = node.axes(mixing=[axis])
    own = [f"index {i}" for i in range(shared, node.rank(1))]
    output = [*table[:axis], *own, *table[axis + 1 :]]
    return node.propagate({0: table, 1: [*table[:shared], *own]}, output, linear)


@RULES.register("ResourceGather")
def _gather_from_variable(node: Node) -> Value:
    axes = node.axes(1, mixing=range(node.op.get_attr("batch_dims")))
    return node.propagate({1: axes}, axes)


@RULES.register("GatherNd ResourceGatherNd")
def _gather_coordinates(node: Node) -> Value:
    axes = node.axes(1, mixing=[-1])
    return node.propagate({1: axes}, axes)


@RULES.register("ScatterNd")
def _scatter_sum(node: Node) -> Value:
    updates = node.axes(1, mixing=range(node.rank() - 1, node.rank(1)))
    return node.propagate({1: updates, 0: node.axes(mixing=[-1])}, [], linear)


@RULES.register("Range")
def _range(node: Node) -> Value:
    if node.integers(0) != [0] or node.integers(2) != [1]:
        raise Coupled
    layout = dataclasses.replace(values.layout_of_length(node.inputs[1]), is_exchangeable=False)
    return Positions(Rows(0, layout), layout)


@RULES.register("Where")
def _where(node: Node) -> Value:
    operand, mask = node.inputs[0], node.op.inputs[0]
    if not isinstance(operand, Rows) or operand.axis != 0:
        raise Coupled
    while mask.op.type in ("Reshape", "Identity"):
        mask = mask.op.inputs[0]
    selected = Layout((1,) * len(operand.layout.blocks), id(mask))
    return Positions(Rows(0, selected), operand.layout, is_coordinates=node.rank() > 1)
