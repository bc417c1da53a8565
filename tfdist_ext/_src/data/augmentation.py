"""Lets workers share a pipeline whose random augmentation they cannot reproduce.

Parallel calls of a `map` take their random numbers in any order, and a `cache` may hold the results of an earlier
pass. Each example is trained by one worker, so the workers need not agree on its augmentation, only on its position.
They therefore compare the source once, and in each step the components that are not random, such as the labels.
Without such a component, the random `map` makes one call at a time, and whole batches are compared.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Iterable, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat, task_comparison
from tfdist_ext._src.base.graph_walk import reachable
from tfdist_ext._src.data import graph_fingerprints
from tfdist_ext._src.step.inputs import batches, fingerprints

_MAPS = ("_MapDataset", "_ParallelMapDataset")
_KEEP_COMPONENTS = (
    "CacheDataset", "_BatchDataset", "_ParallelBatchDataset", "_PaddedBatchDataset", "_UnbatchDataset",
    "_RebatchDataset", "_DenseToRaggedDataset", "_ConcatenateDataset",
)  # fmt: skip
_CALLS = ("PartitionedCall", "StatefulPartitionedCall")
_KERAS_GENERATOR, _TENSORFLOW_GENERATOR = "seed_generator_state", "StateVar"
# The position of `num_parallel_calls` among the inputs.
_PARALLEL_CALLS = {"ParallelMapDatasetV2": -1, "MapAndBatchDataset": -2}


class _Origin(enum.IntEnum):
    """What a value depends on. A result has the largest origin of its inputs."""

    CONSTANT = 0
    EXAMPLE = 1
    RANDOM = 2


class _UnknownOriginError(Exception):
    """The source is opaque, or random numbers may decide which examples a stage yields."""


@dataclasses.dataclass(frozen=True)
class Comparison:
    """What the workers compare of each element of a pipeline.

    Attributes:
        spec: The specs of an element.
        positions: The compared tensors of a flattened element; empty to compare all of it.
        source: With `positions`, a fingerprint of the data and constants, which must be equal on all workers.
    """

    spec: Any = None
    positions: tuple[int, ...] = ()
    source: str = ""

    def select(self, element: Any) -> Any:
        """Returns the compared part of an element."""
        if not self.positions:
            return element
        tensors = compat.element_to_tensors(self.spec, element)
        return [tensors[position] for position in self.positions]

    def digest(self, element: Any) -> tf.Tensor:
        """Returns `batches.digest` of the compared part of an element."""
        return batches.digest(self.select(element))


def comparison(dataset: tf.data.Dataset, group: Any = None) -> Comparison:
    """Returns what to compare of a pipeline. With a process group, all workers call this and get the same."""
    own = _own_comparison(dataset)
    if group is None:
        return own
    is_same = task_comparison.is_same(group, [own.positions, own.source], name="input/augmentation")
    return own if is_same else Comparison()


def _own_comparison(dataset: tf.data.Dataset) -> Comparison:
    stages = list(compat.dataset_nodes(dataset, compat.reader_inputs))
    caches = [stage for stage in stages if compat.dataset_type_name(stage) == "CacheDataset"]
    cached = [stage for cache in caches for stage in compat.dataset_nodes(cache)]
    if not any(map(_draws, [*cached, *filter(_is_parallel, stages)])):
        return Comparison()
    try:
        origins = _origins(dataset, {})
    except _UnknownOriginError:
        return Comparison()
    specs = zip(compat.flat_specs(dataset.element_spec), origins, strict=True)
    positions = tuple(
        position
        for position, (spec, origin) in enumerate(specs)
        if origin is _Origin.EXAMPLE and spec.dtype != tf.variant
    )
    return Comparison(dataset.element_spec, positions, _fingerprint(stages)) if positions else Comparison()


def is_generator_state(variable: Any, of_keras_only: bool = False) -> bool:
    """Returns whether a variable is the state of a `keras.random.SeedGenerator` or a `tf.random.Generator`."""
    name = variable.name
    return _KERAS_GENERATOR in name or (not of_keras_only and _TENSORFLOW_GENERATOR in name)


def draws_in_parallel(dataset: tf.data.Dataset) -> bool:
    """Returns whether a stage of a pipeline draws random numbers in parallel calls."""
    return any(map(_draws, filter(_is_parallel, compat.dataset_nodes(dataset))))


def draw_in_order(graph: tf.compat.v1.GraphDef) -> None:
    """Makes the random `map` stages of a pipeline's graph run one call at a time."""
    library = {function.signature.name: function.node_def for function in graph.library.function}

    def called(nodes: Iterable[Any]) -> list[str]:
        return [name for node in nodes for name in compat.function_names(node)]

    for node in [node for node in graph.node if node.op in _PARALLEL_CALLS]:
        names = reachable(called([node]), lambda name: called(library[name]))
        if any(_may_be_random(inner) for name in names for inner in library[name]):
            one = graph.node.add(name=f"{node.name}/one_call", op="Const")
            one.attr["dtype"].type = tf.int64.as_datatype_enum
            one.attr["value"].tensor.CopyFrom(tf.make_tensor_proto(1, tf.int64))
            node.input[_PARALLEL_CALLS[node.op]] = one.name


def _is_parallel(stage: tf.data.Dataset) -> bool:
    return compat.map_parallelism(stage) not in (None, 1) and "Map" in compat.dataset_type_name(stage)


def _may_be_random(node: Any) -> bool:
    """Counts every variable as the state of a generator."""
    return "seed2" in node.attr or node.op in ("RngReadAndSkip", "ReadVariableOp")


def _draws(stage: tf.data.Dataset) -> bool:
    return any(
        any(map(is_generator_state, function.graph.variables))
        or any(
            "seed2" in node.attr for op in function.graph.get_operations() for node in compat.nested_nodes(op)
        )
        for function in compat.dataset_functions(stage)
    )


def _origins(stage: tf.data.Dataset, known: dict[int, list[_Origin]]) -> list[_Origin]:
    """Returns the origin of each tensor of a stage's elements."""
    if id(stage) not in known:
        inputs = [_origins(source, known) for source in compat.reader_inputs(stage)]
        known[id(stage)] = _after_stage(stage, inputs)
    return known[id(stage)]


def _after_stage(stage: tf.data.Dataset, inputs: Sequence[list[_Origin]]) -> list[_Origin]:
    name, functions = compat.dataset_type_name(stage), compat.dataset_functions(stage)
    is_opaque = not inputs and not compat.source_tensors(stage) and name != "_RangeDataset"
    calls_generator = any("GeneratorDataset" in compat.operation_types(one.graph) for one in functions)
    if is_opaque or calls_generator or compat.captures_datasets(stage):
        raise _UnknownOriginError
    if name in _MAPS:
        return _after_function(functions[0], inputs[0])
    if name == "_ZipDataset":
        return [origin for branch in inputs for origin in branch]
    if name in _KEEP_COMPONENTS or compat.is_positional_stage(stage):
        return [max(origins) for origins in zip(*inputs, strict=True)]
    if name == "_FilterDataset" and _Origin.RANDOM not in _after_function(functions[0], inputs[0]):
        return inputs[0]
    if _draws(stage) or any(_Origin.RANDOM in branch for branch in inputs):
        raise _UnknownOriginError
    return [_Origin.EXAMPLE] * len(compat.flat_specs(stage.element_spec))


def _after_function(function: Any, arguments: list[_Origin]) -> list[_Origin]:
    return _after_graph(function.graph, [*arguments, *[_Origin.CONSTANT] * len(function.captured_inputs)])


def _after_graph(graph: Any, inputs: list[_Origin]) -> list[_Origin]:
    origins = {tensor.name: origin for tensor, origin in zip(graph.inputs, inputs, strict=True)}
    for op in graph.get_operations():
        given = [origins[tensor.name] for tensor in op.inputs]
        if op.type in _CALLS:
            results = _after_graph(compat.called_graph(op), given)
        elif any(map(_may_be_random, compat.nested_nodes(op))):
            results = [_Origin.RANDOM] * len(op.outputs)
        else:
            results = [max(given, default=_Origin.CONSTANT)] * len(op.outputs)
        for tensor, origin in zip(op.outputs, results, strict=False):
            origins.setdefault(tensor.name, origin)
    return [origins[tensor.name] for tensor in graph.outputs]


def _fingerprint(stages: Sequence[tf.data.Dataset]) -> str:
    """Covers the data, arguments and constants of all stages, but not the seeds of random operations."""
    parts = []
    for stage in stages:
        tensors = compat.source_tensors(stage)
        parts.append(repr((compat.dataset_type_name(stage), _selection(stage))))
        for function in compat.dataset_functions(stage):
            tensors += function.captured_inputs
            parts += graph_fingerprints.of_nodes(graph_fingerprints.nodes_of(function.graph))
        data = (tensor for tensor in tensors if tensor.dtype not in (tf.resource, tf.variant))
        parts += map(fingerprints.of_tensor, data)
    return fingerprints.of_bytes(" ".join(parts).encode())


def _selection(stage: tf.data.Dataset) -> dict[str, int]:
    """Returns the arguments of a stage, except for the length of a prefetch buffer, which may depend on the host."""
    return {} if compat.dataset_type_name(stage) == "_PrefetchDataset" else compat.dataset_settings(stage)
