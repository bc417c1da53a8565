"""Decides whether a `map` after `batch` can run without the other workers' examples."""

from __future__ import annotations

import functools

import tensorflow as tf

from tfdist_ext.data import batches
from tfdist_ext.data.preprocessing.costs import is_dense
from tfdist_ext.data.preprocessing.map_function import MapFunction
from tfdist_ext.step_analysis import planning, values
from tfdist_ext.step_analysis.interpreter import Annotation, Interpreter

_PARSERS = ("ParseExampleV2", "DecodeCSV", "DecodeRaw")


def is_per_example(function: MapFunction) -> bool:
    """Returns whether each output example provably depends on the same input example only."""
    if not is_dense((function.input_spec, function.stage.element_spec)):
        return False
    graph = function.function.graph
    annotations: dict[int, list[Annotation]] = {}
    interpreter = Interpreter(annotations)

    def parsed(op: tf.Operation, derived: values.Value) -> values.Value:
        records, *settings = map(interpreter.value, op.inputs)
        return records if _is_aligned(records) and all(map(values.is_constant, settings)) else derived

    for op in graph.get_operations():
        if op.type in _PARSERS:
            outputs = op.outputs
            if op.type == "ParseExampleV2":
                dense = outputs[3 * op.get_attr("num_sparse") :][: len(op.get_attr("Tdense"))]
                outputs = [tensor for tensor in dense if tensor.shape[1:].is_fully_defined()]
            annotations.update({id(tensor): [functools.partial(parsed, op)] for tensor in outputs})
    try:
        return all(map(_is_aligned, interpreter.run(graph, [values.Rows()] * len(function.arguments))))
    except (
        Exception
    ):  # The rules assume known ranks, which input functions often lack. Nothing is proven then.
        return False


def needs_full_size(function: MapFunction) -> bool:
    """Returns whether a per-example function was traced for the global batch size, or draws numbers by position."""
    is_random = any(
        "Random" in node.op or "Normal" in node.op or "Multinomial" in node.op for node in function.nodes
    )
    specs = tf.nest.flatten((function.input_spec, function.stage.element_spec))
    return is_random or any(batches.static_num_rows(spec) is not None for spec in specs)


def _is_aligned(value: values.Value) -> bool:
    return (
        isinstance(value, values.Rows)
        and planning.is_batch(value)
        and value.layout.blocks == (1,)
        and value.layout.selection is None
    )
