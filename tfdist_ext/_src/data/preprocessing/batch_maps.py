"""Decides whether a `map` after `batch` can run without the other workers' examples."""

from __future__ import annotations

import functools

import tensorflow as tf

from tfdist_ext._src.data.preprocessing.costs import is_dense
from tfdist_ext._src.data.preprocessing.map_function import MapFunction
from tfdist_ext._src.step.analysis import index_rules, planning, values
from tfdist_ext._src.step.analysis.interpreter import Annotation, Interpreter

_PARSERS = ("ParseExampleV2", "DecodeCSV", "DecodeRaw")


def is_per_example(function: MapFunction) -> bool:
    """Returns whether each output example provably depends on the same input example only."""
    if not all(is_dense(spec) or isinstance(spec, tf.RaggedTensorSpec) for spec in _specs(function)):
        return False
    graph = function.function.graph
    annotations: dict[int, list[Annotation]] = {}
    interpreter = Interpreter(annotations)

    def parsed(op: tf.Operation, derived: values.Value) -> values.Value:
        records, *settings = map(interpreter.value, op.inputs)
        return records if _is_aligned(records) and all(map(values.is_constant, settings)) else derived

    def decoded(op: tf.Operation, part: values.Value, derived: values.Value) -> values.Value:
        return (
            part
            if op.inputs[0].op.type == "Placeholder" and _is_aligned(interpreter.value(op.inputs[0]))
            else derived
        )

    def encoded(op: tf.Operation, derived: values.Value) -> values.Value:
        parts = list(map(interpreter.value, op.inputs))
        return values.Rows() if parts == _ragged_parts(len(parts)) else derived

    for op in graph.get_operations():
        # `tf.data` passes a ragged batch to and from a function as one variant.
        if op.type == "RaggedTensorFromVariant":
            for tensor, part in zip(op.outputs, _ragged_parts(len(op.outputs)), strict=True):
                annotations[id(tensor)] = [functools.partial(decoded, op, part)]
        elif op.type == "RaggedTensorToVariant":
            annotations[id(op.outputs[0])] = [functools.partial(encoded, op)]
        elif op.type in _PARSERS:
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
    return is_random or any(spec.shape.rank and spec.shape[0] is not None for spec in _specs(function))


def _specs(function: MapFunction) -> list[tf.TypeSpec]:
    return list(tf.nest.flatten((function.input_spec, function.stage.element_spec)))


def _ragged_parts(count: int) -> list[values.Value]:
    """Returns the values of the row splits and the elements of a ragged batch that has `count` components."""
    if count == 1:
        return [values.Rows()]
    return [values.RowSplits(), *[values.RowSplits("inner")] * (count - 2), index_rules.ELEMENTS]


def _is_aligned(value: values.Value) -> bool:
    return (
        isinstance(value, values.Rows)
        and planning.is_batch(value)
        and value.layout.blocks == (1,)
        and value.layout.selection is None
    )
