"""Rebuilds the stages of a `tf.data` pipeline, and the operations of their functions, on other inputs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import tensorflow as tf
from tensorflow.python.data.ops import dataset_ops
from tensorflow.python.data.util import nest, structure
from tensorflow.python.framework import op_def_registry
from tensorflow.python.ops import handle_data_util

from tfdist_ext._src.base.compat.datasets import dataset_type_name, serialized_graph

element_to_tensors = structure.to_tensor_list
flat_specs = structure.get_flat_tensor_specs
element_from_tensors = structure.from_compatible_tensor_list


class _ShuffleDataset(dataset_ops.UnaryUnchangedStructureDataset):
    """Shuffles another input with the seed generator of an existing shuffle, so that both count the same passes."""

    def __init__(self, source: tf.data.Dataset, original: Any, buffer_size: int | None = None) -> None:
        self._original = original  # Owns the generator.
        self._buffer_size = original._buffer_size
        self._seed, self._seed2 = original._seed, original._seed2
        self._reshuffle_each_iteration = original._reshuffle_each_iteration
        graph = tf.compat.v1.GraphDef.FromString(serialized_graph(original).numpy())
        nodes = {node.name: node for node in graph.node}
        (shuffle,) = (nodes[node.input[0]] for node in graph.node if node.op == "_Retval")
        handle = nodes[shuffle.input[4]].attr["value"].tensor
        variant = tf.raw_ops.ShuffleDatasetV3(
            input_dataset=source._variant_tensor,
            buffer_size=buffer_size or original._buffer_size,
            seed=self._seed,
            seed2=self._seed2,
            seed_generator=tf.io.parse_tensor(handle.SerializeToString(), tf.resource),
            reshuffle_each_iteration=self._reshuffle_each_iteration,
            **source._flat_structure,
        )
        super().__init__(source, variant)


_POSITIONAL = {
    "_ShuffleDataset": _ShuffleDataset,
    "_RepeatDataset": lambda source, stage: source.repeat(stage._count),
    "_TakeDataset": lambda source, stage: source.take(stage._count),
    "_SkipDataset": lambda source, stage: source.skip(stage._count),
    "_ShardDataset": lambda source, stage: source.shard(stage._num_shards, stage._index),
    "_PrefetchDataset": lambda source, stage: source.prefetch(int(stage._buffer_size)),
    "_OptionsDataset": lambda source, stage: source.with_options(stage.options()),
    "_AssertCardinalityDataset": lambda source, stage: source.apply(
        tf.data.experimental.assert_cardinality(stage._expected_cardinality)
    ),
}


def empty_shuffle_like(stage: tf.data.Dataset) -> tf.data.Dataset:
    """Returns an empty dataset that shares the seed generator of a shuffle."""
    return _ShuffleDataset(tf.data.Dataset.range(0), stage, buffer_size=1)


def is_positional_stage(stage: tf.data.Dataset) -> bool:
    """Returns whether a stage selects and orders elements without looking at their values."""
    return dataset_type_name(stage) in _POSITIONAL


def rebuild_stage(stage: tf.data.Dataset, source: tf.data.Dataset) -> tf.data.Dataset:
    """Applies a positional stage to another input, or batches the input like a batching stage, without padding."""
    if is_positional_stage(stage):
        return _POSITIONAL[dataset_type_name(stage)](source, stage)
    return source.batch(stage._batch_size, stage._drop_remainder)


def rebuild_interleave(stage: tf.data.Dataset, function: Callable[..., tf.data.Dataset]) -> tf.data.Dataset:
    """Returns an `interleave` or a `flat_map` with the input and the settings of a stage, and another function."""
    source, name = stage._input_dataset, dataset_type_name(stage)
    if name == "_FlatMapDataset":
        return source.flat_map(function)
    if name == "_InterleaveDataset":
        return source.interleave(function, stage._cycle_length, stage._block_length)
    return source.interleave(
        function, stage._cycle_length, stage._block_length, stage._num_parallel_calls, deterministic=True
    )


def stage_name(stage: tf.data.Dataset) -> str | None:
    """Returns the `name` argument of a stage."""
    return getattr(stage, "_name", None)


def padding_values(stage: tf.data.Dataset) -> list[tf.Tensor]:
    """Returns the padding value of each component of a `padded_batch`."""
    return nest.flatten(stage._padding_values)


def paced_by(zeros: tf.Tensor, dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Returns `dataset`, reading one element of `zeros`, the variant of a dataset of int64 zeros, before each."""
    variant = tf.raw_ops.DirectedInterleaveDataset(
        selector_input_dataset=zeros,
        data_input_datasets=[dataset._variant_tensor],
        stop_on_empty_dataset=True,
        **dataset._flat_structure,
    )
    return tf.data.experimental.from_variant(variant, dataset.element_spec)


def collate(stage: tf.data.Dataset, examples: tf.data.Dataset, size: tf.Tensor) -> tf.data.Dataset:
    """Batches examples with the padding of a batching stage."""
    if dataset_type_name(stage) == "_PaddedBatchDataset":
        return examples.padded_batch(size, stage._padded_shapes, stage._padding_values)
    if dataset_type_name(stage._input_dataset) == "_DenseToRaggedDataset":
        specs = zip(nest.flatten(examples.element_spec), nest.flatten(stage.element_spec), strict=True)
        for before, after in specs:
            if isinstance(before, tf.TensorSpec) and isinstance(after, tf.RaggedTensorSpec):
                return examples.ragged_batch(size, row_splits_dtype=after.row_splits_dtype)
    return examples.batch(size)


def zipped_element(stage: tf.data.Dataset, elements: list[Any]) -> Any:
    """Returns the element of a `zip`, given one element of each input."""
    return nest.pack_sequence_as(stage._datasets, elements)


def map_parallelism(stage: tf.data.Dataset) -> int | None:
    """Returns the `num_parallel_calls` of a `map`."""
    calls = getattr(stage, "_num_parallel_calls", None)
    return None if calls is None else int(calls)


def is_stateful_type(operation_type: str) -> bool:
    """Returns whether an operation type is registered as stateful, or is unknown."""
    definition = op_def_registry.get(operation_type)
    return definition is None or definition.is_stateful


def called_graph(operation: tf.Operation) -> tf.Graph:
    """Returns the traced graph of the function in an operation's attribute `f`."""
    return operation.graph._get_function(operation.get_attr("f").name).graph


def function_names(node: Any) -> list[str]:
    """Returns the names of the functions in the attributes of a NodeDef."""
    attributes = (node.attr[key] for key in sorted(node.attr))
    return [one.name for value in attributes for one in (value.func, *value.list.func) if one.name]


def nested_nodes(operation: tf.Operation) -> Iterator[Any]:
    """Yields the NodeDef of an operation and those of all functions that it calls."""
    pending, seen = [operation.node_def], set()
    while pending:
        node = pending.pop()
        yield node
        for name in function_names(node):
            if name not in seen:
                seen.add(name)
                pending.extend(operation.graph._get_function(name).cached_definition.node_def)


def copy_operations(operations: Iterable[tf.Operation], tensors: dict[str, tf.Tensor]) -> None:
    """Copies operations into the function that is being traced.

    Args:
        operations: Operations in topological order. Control dependencies on other operations are dropped.
        tensors: The replacement of each input by name. The outputs of the copies are added.
    """
    graph = tf.compat.v1.get_default_graph()
    copies: dict[str, tf.Operation] = {}
    for operation in operations:
        for node in nested_nodes(operation):
            for name in function_names(node):
                if not graph._is_function(name):
                    graph._add_function_recursive(operation.graph._get_function(name))
        attributes = operation.node_def.attr
        with graph.control_dependencies(
            [copies[c.name] for c in operation.control_inputs if c.name in copies]
        ):
            copy = copies[operation.name] = graph._create_op_internal(
                operation.type,
                [tensors[tensor.name] for tensor in operation.inputs],
                [tensor.dtype for tensor in operation.outputs],
                name=operation.name,
                attrs={key: attributes[key] for key in attributes if key != "_class"},
            )
        for old, new in zip(operation.outputs, copy.outputs, strict=True):
            new.set_shape(old.shape)
            handle_data_util.copy_handle_data(old, new)
            tensors[old.name] = new
