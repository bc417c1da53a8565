"""Decides whether replicas can compute their parts of many batches without hearing from each other."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import consumers, reachable
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.contribution import Contribution
from tfdist_ext._src.step.rules import Rule

# The functions that these operations call are inspected too.
_CALLS = ("Case", "If", "StatefulPartitionedCall", "While")
_READS = (
    "LookupTableFindV2", "LookupTableSizeV2", "ReadVariableOp", "ResourceGather", "ResourceGatherNd", "VariableShape",
)  # fmt: skip
_HARMLESS = frozenset((*_CALLS, *_READS, "Assert", "CheckNumerics", "CudnnRNN", "CudnnRNNV3"))
_COPIES = ("EnsureShape", "Identity", "StopGradient")


def obstacle_in_verdict(verdict: Verdict) -> str | None:
    """Returns why the analysis rules that out, or None."""
    if verdict.needs_whole_batch or verdict.communicates or verdict.gathers_explicitly:
        return "it may combine the examples of a batch"
    if verdict.needs_static_shapes:
        return "it uses the static batch size"
    if verdict.is_inconclusive or verdict.is_approximate:
        return "it cannot be analyzed"
    if verdict.writes_tables or verdict.writes_variables or verdict.applications:
        return "it changes the model"
    return None


def obstacle_in_graph(graph: tf.Graph) -> str | None:
    """Returns an operation whose effect or order could matter, or None."""
    for kind in sorted(set(compat.operation_types(graph)) - _HARMLESS):
        if any(
            part in kind for part in ("PyFunc", "Random", "Multinomial", "TruncatedNormal")
        ) or compat.may_be_stateful(kind):
            return f"it runs the operation {kind}"
    return None


def obstacle_in_outputs(contribution: Contribution, outputs: Sequence[Any]) -> str | None:
    """Returns why the predictions of many batches cannot be collected, or None."""
    if contribution.updates:
        return f"it assigns `{contribution.updates[0].variable.path}`"
    for output in outputs:
        is_dense = isinstance(output, tf.Tensor) and (output.dtype.is_numeric or output.dtype.is_bool)
        if not (
            is_dense and output.shape.rank and output.shape[0] is None and output.shape[1:].is_fully_defined()
        ):
            return "an output is not a numeric tensor with a fixed shape per example"
    return None


def obstacle_in_metrics(contribution: Contribution) -> str | None:
    """Returns why the changes of many batches cannot be computed from the same state and added up, or None."""
    if contribution.logs.values:
        return "it logs a value that is not the result of a metric"
    if not contribution.updates:
        return None
    graph = contribution.new_values[0].graph
    handles = [_handles_in(graph, update.variable) for update in contribution.updates]
    dependent = set(reachable([op for ops in handles for op in ops], consumers))
    for (variable, rule), value, own in zip(
        contribution.updates, contribution.new_values, handles, strict=True
    ):
        is_real = value.dtype in (tf.float32, tf.float64, tf.int32, tf.int64)
        if not (rule is Rule.SUM_OF_CHANGES and is_real and _is_increment(value.op, own, dependent)):
            return f"it does more with `{variable.path}` than add to it"
    return None


def _handles_in(graph: tf.Graph, variable: keras.Variable) -> list[tf.Operation]:
    """Returns the inputs through which a function, at any depth, reaches the copies of a variable."""

    def inside(graph: tf.Graph) -> list[tf.Tensor]:
        if not isinstance(graph, compat.FuncGraph):
            return []
        wanted = set(map(id, [*handles, *inside(graph.outer_graph)]))
        return [inner for outer, inner in graph.captures if id(outer) in wanted]

    stored = compat.stored(variable)
    handles = [
        one.handle for one in (stored.values if isinstance(stored, compat.DistributedValues) else [stored])
    ]
    return [tensor.op for tensor in inside(graph)]


def _is_increment(op: tf.Operation, handles: Sequence[tf.Operation], dependent: set[tf.Operation]) -> bool:
    """Returns whether an operation computes a variable plus terms that are not `dependent`."""
    while op.type != "ReadVariableOp":
        sources = [tensor.op for tensor in op.inputs if tensor.op in dependent]
        if len(sources) != 1 or op.type not in (*_COPIES, "Add", "AddV2"):
            return False
        (op,) = sources
    return op.inputs[0].op in handles


def bytes_per_example(graph: tf.Graph) -> float:
    """Returns the size of all activations of one example, or infinity if their shapes are unknown."""
    total = 0.0
    for op in graph.get_operations():
        for attribute in op.node_def.attr.values() if op.type != "Const" else ():
            for function in filter(lambda one: one.name, (attribute.func, *attribute.list.func)):
                inner = compat.function_graph(graph, function.name)
                total += math.inf if inner is None or "While" in op.type else bytes_per_example(inner)
        for tensor in op.outputs:
            if tensor.dtype.is_floating and not tensor.shape.is_fully_defined():
                total += (tensor.shape[1:].num_elements() or math.inf) * tensor.dtype.size
    return total
