"""Replaces operations of a traced step by one XLA program. Pulls, row exchanges and pushes stay outside of it."""

from __future__ import annotations

import graphlib
from collections.abc import Iterable, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import computed_slices, consumers, producers, reachable

_OPAQUE = (tf.resource, tf.variant)
# These compute nothing, so it does not matter that they stay outside.
_READS = ("Const", "Identity", "Shape", "Reshape", "ReadVariableOp", "ResourceGather")


def with_stable_shapes(
    operations: Sequence[tf.Operation], step: Sequence[tf.Operation], varying: Sequence[tf.Tensor]
) -> list[tf.Operation]:
    """Omits the operations whose shapes follow `varying`, for which XLA would compile again in every step."""
    in_step = set(step)

    def followers(op: tf.Operation) -> list[tf.Operation]:
        # A gather has the shape of its indices, whatever the number of rows.
        ends = op.type == "GatherV2" and op.inputs[0].shape[1:].is_fully_defined()
        return [] if ends else [consumer for consumer in consumers(op) if consumer in in_step]

    unstable = set(reachable([tensor.op for tensor in varying], followers))
    return [op for op in operations if op not in unstable]


def replace(operations: Sequence[tf.Operation], step: Sequence[tf.Operation]) -> list[str]:
    """Connects the consumers of the operations to a compiled copy on the current device.

    The originals have no state, so TensorFlow prunes them. Operations that lead to a lookup of rows stay as they are.

    Args:
        operations: The candidates.
        step: All operations of the step.

    Returns:
        What XLA cannot compile. If there is anything, the graph is unchanged.
    """
    obstacles = {op.type for op in operations if _is_obstacle(op)}
    inside = _convex([op for op in operations if _is_candidate(op)], step)
    members = set(inside)
    later = [op for op in _downstream(inside, step) if op not in members and _has_state(op)]
    obstacles |= {op.type for op in later if not _is_assertion(op)}
    if computed_slices(inside):
        obstacles.add("a slice at a computed position")
    edges = [
        (consumer, index, tensor)
        for consumer in dict.fromkeys(c for op in inside if op.type != "Const" for c in consumers(op))
        for index, tensor in enumerate(consumer.inputs)
        if consumer not in members and tensor.op in members and tensor.op.type != "Const"
    ]
    inputs = _distinct(tensor for op in inside for tensor in op.inputs if tensor.op not in members)
    outputs = _distinct(tensor for _, _, tensor in edges)
    if obstacles or not outputs:
        return sorted(obstacles)
    if any(tensor.dtype in _OPAQUE for tensor in (*inputs, *outputs)):
        return ["a loop or branch with assertions or lookups"]
    compiled = _copy(inside, inputs, outputs)
    if unsupported := compat.operations_without_xla_kernel(compiled.graph):
        return unsupported
    results = compiled(*inputs)
    replacements = {old.ref(): new for old, new in zip(outputs, results, strict=True)}
    for consumer, index, tensor in edges:
        replacements[tensor.ref()].set_shape(tensor.shape)
        compat.replace_input(consumer, index, replacements[tensor.ref()])
    for op in later:
        # In program order, an assertion on the program's outputs could precede one on its inputs.
        compat.run_independently(op)
    return []


def cluster(operations: Sequence[tf.Operation]) -> None:
    """Lets TensorFlow find the groups of operations that XLA can compile."""
    excluded = computed_slices(operations)
    for op in operations:
        if op not in excluded and not any(tensor.dtype in _OPAQUE for tensor in (*op.inputs, *op.outputs)):
            compat.mark_for_xla(op)


def _has_state(op: tf.Operation) -> bool:
    return op.op_def.is_stateful


def _has_strings(op: tf.Operation) -> bool:
    return any(tensor.dtype == tf.string for tensor in (*op.inputs, *op.outputs))


def _is_assertion(op: tf.Operation) -> bool:
    return op.type == "Assert" or (op.type == "If" and "AssertGuard" in op.name)


def _is_candidate(op: tf.Operation) -> bool:
    return not (_has_state(op) or _has_strings(op) or any(map(_is_assertion, producers(op))))


def _is_obstacle(op: tf.Operation) -> bool:
    is_harmless = op.type in _READS or _is_assertion(op)
    return (_has_state(op) or _has_strings(op)) and not is_harmless


def _distinct(tensors: Iterable[tf.Tensor]) -> list[tf.Tensor]:
    return list({tensor.ref(): tensor for tensor in tensors}.values())


def _downstream(sources: Sequence[tf.Operation], step: Sequence[tf.Operation]) -> list[tf.Operation]:
    in_step = set(step)
    roots = [op for op in sources if op.type != "Const"]
    return reachable(roots, lambda op: [consumer for consumer in consumers(op) if consumer in in_step])


def _convex(candidates: Sequence[tf.Operation], step: Sequence[tf.Operation]) -> list[tf.Operation]:
    """Omits the candidates whose results reach other candidates through operations outside."""
    members, in_step = set(candidates), set(step)
    outside = [op for one in candidates for op in producers(one) if op not in members and op in in_step]
    before = set(
        reachable(outside, lambda op: [p for p in (*producers(op), *op.control_inputs) if p in in_step])
    )
    return [op for op in candidates if op not in before or op.type == "Const"]


def _copy(operations: Sequence[tf.Operation], inputs: list[tf.Tensor], outputs: list[tf.Tensor]) -> Any:
    def step(*arguments: tf.Tensor) -> list[tf.Tensor]:
        values = {tensor.ref(): argument for tensor, argument in zip(inputs, arguments, strict=True)}
        for op in in_order:
            copy = compat.copy_into_function(op, [values[tensor.ref()] for tensor in op.inputs])
            values.update(zip((tensor.ref() for tensor in op.outputs), copy.outputs, strict=True))
        return [values[tensor.ref()] for tensor in outputs]

    members = set(operations)
    needed = set(reachable([t.op for t in outputs], lambda op: [p for p in producers(op) if p in members]))
    # The gradient of a loop adds inputs to it, so the order of creation is not enough.
    sources = {op: [p for p in producers(op) if p in members] for op in operations if op in needed}
    in_order = list(graphlib.TopologicalSorter(sources).static_order())
    specs = [tf.TensorSpec(tensor.shape, tensor.dtype) for tensor in inputs]
    return tf.function(step, jit_compile=True, autograph=False).get_concrete_function(*specs)
