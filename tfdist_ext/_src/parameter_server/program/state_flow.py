"""Finds how the value of a variable flows through a traced step, and whether the step only adds to it."""

from __future__ import annotations

import tensorflow as tf

from tfdist_ext._src.base.graph_walk import reachable
from tfdist_ext._src.step.analysis.source_lines import functions_of

COPIES = ("Identity", "StopGradient", "EnsureShape", "Snapshot", "CheckNumerics", "Cast")
RESHAPES = ("Reshape", "ExpandDims", "Squeeze")
SUMS = ("Add", "AddV2", "AddN", "BiasAdd")
SELECTS = ("Select", "SelectV2")
_SHAPES = ("Shape", "ShapeN", "Size", "Rank", "ZerosLike", "OnesLike")


def origin(tensor: tf.Tensor, skipped: tuple[str, ...] = COPIES) -> tf.Tensor:
    """Returns the tensor that `tensor` is a copy of."""
    while tensor.op.type in skipped:
        tensor = tensor.op.inputs[0]
    return tensor


def influenced_by(source: tf.Tensor, through_choices: bool = True) -> set[str]:
    """Returns the names of `source` and of the tensors that are computed from its value.

    Args:
        source: A tensor of a graph.
        through_choices: Whether to follow comparisons and indices, such as that of the nearest codebook entry. Their
            results are bounded, so they cannot amplify an error in `source`.
    """

    def is_choice(tensor: tf.Tensor) -> bool:
        is_index = tensor.dtype.is_integer and tensor.op.type in ("ArgMin", "ArgMax", "TopKV2")
        return is_index or (tensor.dtype == tf.bool and source.dtype != tf.bool)

    def following(name: str) -> list[str]:
        users = source.graph.get_tensor_by_name(name).consumers()
        outputs = [
            t for op in users if op.type not in _SHAPES and "Random" not in op.type for t in op.outputs
        ]
        return [tensor.name for tensor in outputs if through_choices or not is_choice(tensor)]

    return set(reachable([source.name], following))


def corrected_in_place(graph: tf.Graph) -> list[str]:
    """Returns the non-trainable variables to which a step directly adds a function of their values."""
    names = {id(one.handle): one.name for one in graph.variables if not one.trainable}
    found = []
    for outer, handle in graph.captures:
        users = handle.consumers() if id(outer) in names else []
        changes = {
            op.inputs[1].name for op in users if op.type in ("AssignAddVariableOp", "AssignSubVariableOp")
        }
        reads = (op.outputs[0] for op in users if op.type == "ReadVariableOp")
        if changes and any(changes & influenced_by(read) for read in reads):
            found.append(names[id(outer)])
    return found


def is_counter(new: tf.Tensor, old: tf.Tensor) -> bool:
    """Returns whether `new` is `old` plus something that does not depend on `old`."""
    influenced = influenced_by(old)

    def summands(name: str) -> list[str]:
        if name in (old.name, ""):
            return []
        return [t.name for t in _carriers(old.graph.get_tensor_by_name(name), influenced)] or [""]

    return "" not in reachable([new.name], summands)


def _carriers(tensor: tf.Tensor, influenced: set[str]) -> list[tf.Tensor]:
    """Returns the inputs that must be counters for `tensor` to be one, or nothing if it cannot be one."""
    op = tensor.op
    places = [index for index, one in enumerate(op.inputs) if one.name in influenced]
    found = [op.inputs[index] for index in places]
    if op.type in SELECTS:
        return found if places == [1, 2] else []
    if op.type == "TensorScatterUpdate" and places == [0, 2] and (total := origin(found[1])).op.type in SUMS:
        # `counts[ids] = counts[ids] + n`
        for read in (origin(term).op for term in _carriers(total, influenced)):
            if read.type in ("GatherV2", "GatherNd") and read.inputs[0] is found[0]:
                ids, written = (origin(one.inputs[1], COPIES + RESHAPES) for one in (read, op))
                return found[:1] if ids is written else []
    if len(places) != 1:
        return []
    if graphs := functions_of(op):
        place = places[0] - op.type.endswith(("If", "Case"))
        if op.type.endswith("While"):
            graphs = graphs[:1] if place == tensor.value_index else []
        adds = [place >= 0 and is_counter(g.outputs[tensor.value_index], g.inputs[place]) for g in graphs]
        return found if adds and all(adds) else []
    keeps_first = op.type in (*COPIES, *RESHAPES, "Sub", "TensorScatterAdd", "TensorScatterSub")
    return found if op.type in SUMS or (keeps_first and places == [0]) else []
