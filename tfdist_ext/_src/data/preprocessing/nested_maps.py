"""Moves the final `map` stages out of the function of an `interleave` or a `flat_map`, which keeps the order."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data.preprocessing import costs
from tfdist_ext._src.data.preprocessing.map_function import has_state, on_element

STAGES = ("_InterleaveDataset", "_ParallelInterleaveDataset", "_FlatMapDataset")
_MAPS = ("MapDataset", "ParallelMapDatasetV2")


def hoist(stage: tf.data.Dataset) -> tf.data.Dataset | None:
    """Returns an equivalent pipeline that ends with a `map`, or None if no expensive work can be moved."""
    (function,) = compat.dataset_functions(stage)
    graph = function.graph
    tail, inner = [], graph.outputs[0]
    while inner.op.type in ("Identity", "PrefetchDataset") or _is_movable(inner.op):
        tail.append(inner.op)
        inner = inner.op.inputs[0]
    maps = [op for op in reversed(tail) if op.type in _MAPS]
    if not costs.has_expensive(node.op for op in maps for node in compat.nested_nodes(op)):
        return None
    parameters = graph.inputs[: len(graph.inputs) - len(function.captured_inputs)]
    names = [tensor.name for tensor in graph.inputs[len(parameters) :]]
    captures = dict(zip(names, function.captured_inputs, strict=True))
    closure = {tensor.name: tensor for op in maps for tensor in _closure(op) if tensor.name not in captures}
    constants = [tensor.op for tensor in closure.values() if tensor.op.type == "Const"]
    # Values such as a label that is derived from the file name accompany each record.
    carried = [tensor for tensor in closure.values() if tensor.op.type != "Const"]
    inputs = compat.called_graph(maps[0]).inputs
    specs = tuple(map(tf.TensorSpec.from_tensor, inputs[: len(inputs) - len(_closure(maps[0]))]))
    if not costs.is_dense([specs, list(map(tf.TensorSpec.from_tensor, carried))]):
        return None
    (source,) = compat.dataset_inputs(stage)

    def open_records(element: Any) -> tf.data.Dataset:
        values = compat.element_to_tensors(source.element_spec, element)
        tensors = {**captures, **{old.name: new for old, new in zip(parameters, values, strict=True)}}
        skipped = {*tail, *(tensor.op for tensor in graph.inputs)}
        compat.copy_operations([op for op in graph.get_operations() if op not in skipped], tensors)
        records = tf.data.experimental.from_variant(tensors[inner.name], specs)
        extra = tuple(tensors[tensor.name] for tensor in carried)
        return records.map(on_element(lambda record: (*record, *extra), records)) if extra else records

    def preprocess(record: Sequence[tf.Tensor]) -> Any:
        values, extra = list(record[: len(specs)]), record[len(specs) :]
        outer = {**captures, **{old.name: new for old, new in zip(carried, extra, strict=True)}}
        compat.copy_operations(constants, outer)
        for op in maps:
            values = _inline(compat.called_graph(op), [*values, *(outer[one.name] for one in _closure(op))])
        return compat.element_from_tensors(stage.element_spec, values)

    records = compat.rebuild_interleave(stage, on_element(open_records, source))
    return records.map(on_element(preprocess, records))


def _is_movable(op: tf.Operation) -> bool:
    """A seeded random stream belongs to the inner dataset, so it would differ outside."""
    if op.type not in _MAPS:
        return False
    _, *nodes = compat.nested_nodes(op)
    return all(compat.is_unseeded_random(node) for node in nodes if has_state(node))


def _closure(op: tf.Operation) -> list[tf.Tensor]:
    return list(op.inputs)[1 : 1 + len(op.get_attr("Targuments"))]


def _inline(graph: tf.Graph, values: Sequence[tf.Tensor]) -> list[tf.Tensor]:
    tensors = {old.name: new for old, new in zip(graph.inputs, values, strict=True)}
    inputs = {tensor.op for tensor in graph.inputs}
    compat.copy_operations([op for op in graph.get_operations() if op not in inputs], tensors)
    return [tensors[tensor.name] for tensor in graph.outputs]
