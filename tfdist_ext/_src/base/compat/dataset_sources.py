"""Finds what a `tf.data` pipeline reads from outside its graph: files and lookup tables."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any

import tensorflow as tf
from tensorflow.python.ops import script_ops

from tfdist_ext._src.base.compat.datasets import (
    dataset_functions,
    dataset_nodes,
    dataset_type_name,
    reader_inputs,
    serialized_graph,
)

# Starts the tokens of pure Python functions that every task registers, so that they can be used like native operations.
DECODER_TOKEN = "tfdist_ext_decode_"
# Tokenizers fill their caches in conditional branches.
_MAY_WRITE = frozenset({"LookupTableInsertV2", "If", "Case", "While"})
_READERS = ("tfrecord", "textline", "fixedlengthrecord", "csvdataset", "parquet", "readfile")


def node_type(node: Any) -> str:
    """Returns the operation type of a NodeDef, or "Decode" for a Python function with `DECODER_TOKEN`."""
    is_decoder = node.op == "PyFuncStateless" and node.attr["token"].s.startswith(DECODER_TOKEN.encode())
    return "Decode" if is_decoder else node.op


def operation_types(graph: tf.Graph) -> Iterator[str]:
    """Yields the `node_type` of each operation of a graph and of the functions in its library."""
    yield from (node_type(op.node_def) if "PyFunc" in op.type else op.type for op in graph.get_operations())
    for function in graph._functions.values():
        yield from map(node_type, function.cached_definition.node_def)


def reads_files(dataset: tf.data.Dataset) -> bool:
    """Returns whether a pipeline opens files, directly or in one of its functions."""
    for node in dataset_nodes(dataset, reader_inputs):
        types = {dataset_type_name(node)}
        for function in dataset_functions(node):
            types.update(operation_types(function.graph))
        if any(name.lstrip("_").lower().startswith(_READERS) for name in types):
            return True
    return False


def source_strings(dataset: tf.data.Dataset) -> list[tf.Tensor]:
    """Returns the string tensors that a pipeline starts from, such as the result of `list_files`."""
    return [
        tensor
        for node in dataset_nodes(dataset, reader_inputs)
        for tensor in (*getattr(node, "_tensors", ()), getattr(node, "_filenames", None))
        if isinstance(tensor, tf.Tensor) and tensor.dtype == tf.string
    ]


def python_functions(dataset: tf.data.Dataset) -> list[object]:
    """Returns the callables that a pipeline runs through `from_generator`, `py_function` or `numpy_function`."""
    graphs = [one.graph for node in dataset_nodes(dataset, reader_inputs) for one in dataset_functions(node)]
    nodes = [op.node_def for graph in graphs for op in graph.get_operations() if "PyFunc" in op.type]
    nodes += [
        node
        for graph in graphs
        for one in graph._functions.values()
        for node in one.cached_definition.node_def
    ]
    tokens = [node.attr["token"].s.decode() for node in nodes if "PyFunc" in node_type(node)]
    pending: list[Any] = [script_ops._py_funcs._funcs.get(token) for token in tokens]
    found, seen = [], set()
    for value in pending:  # TensorFlow wraps them in closures and objects.
        if id(value) in seen:
            continue
        seen.add(id(value))
        module = value.__globals__.get("__name__") if inspect.isfunction(value) else type(value).__module__
        if not str(module).startswith("tensorflow."):
            found += [value] * callable(value)
        elif inspect.isfunction(value):
            pending += inspect.getclosurevars(value).nonlocals.values()
        else:
            pending += [getattr(value, name, None) for name in ("_func", "_generator")]
    return found


def shard_steps(dataset: tf.data.Dataset) -> list[tuple[tf.data.Dataset, int, int]]:
    """Returns each `shard` of a pipeline with its number of shards and its index."""
    return [
        (node, int(node._num_shards), int(node._index))
        for node in dataset_nodes(dataset, reader_inputs)
        if dataset_type_name(node) == "_ShardDataset"
    ]


def dataset_tables(dataset: tf.data.Dataset) -> list[tuple[tf.Tensor, tf.DType, tf.DType]]:
    """Returns the handle, key dtype and value dtype of each table that a function of a pipeline only reads."""
    found = {}
    for node in dataset_nodes(dataset, reader_inputs):
        for function in dataset_functions(node):
            for handle, placeholder in function.graph.captures:
                uses = {operation.type: operation for operation in _consumers(placeholder)}
                lookup = uses.get("LookupTableFindV2")
                if handle.dtype == tf.resource and lookup is not None and _MAY_WRITE.isdisjoint(uses):
                    found[id(handle)] = handle, lookup.get_attr("Tin"), lookup.get_attr("Tout")
    return list(found.values())


def _consumers(tensor: tf.Tensor) -> Iterator[tf.Operation]:
    """Yields the operations that use a tensor, following it into nested `tf.function`s."""
    for operation in tensor.consumers():
        yield operation
        if operation.type == "StatefulPartitionedCall":
            inner = operation.graph._get_function(operation.get_attr("f").name).graph
            for argument, parameter in zip(operation.inputs, inner.inputs, strict=False):
                if argument is tensor:
                    yield from _consumers(parameter)


_ORDER_SETTINGS = (
    "_block_length", "_buffer_size", "_count", "_cycle_length", "_drop_remainder", "_index", "_num_parallel_reads",
    "_num_shards", "_reshuffle_each_iteration", "_shift", "_size", "_start", "_step", "_stop", "_stride",
)  # fmt: skip


def dataset_settings(node: tf.data.Dataset) -> dict[str, int]:
    """Returns the integer arguments of one transformation that can affect the order of examples, by name."""
    values = {name[1:]: vars(node).get(name) for name in (*_ORDER_SETTINGS, "_batch_size", "_seed", "_seed2")}
    if "_batch_sizes" in vars(node):  # Of `rebatch`.
        values["batch_size"] = tf.reduce_sum(node._batch_sizes)
    return {name: int(value) for name, value in values.items() if value is not None}


def saved_dataset_file(node: tf.data.Dataset) -> bytes | None:
    """Returns the metadata file of the directory that `Dataset.load` reads; None for other datasets."""
    path = vars(node).get("_path" if dataset_type_name(node) == "_LoadDataset" else "_snapshot_path")
    return None if path is None else tf.constant(path).numpy() + b"/snapshot.metadata"


def source_tensors(node: tf.data.Dataset) -> list[tf.Tensor]:
    """Returns the data or the file names that one source dataset holds."""
    held = (*getattr(node, "_tensors", ()), getattr(node, "_filenames", None))
    return [tensor for tensor in held if isinstance(tensor, tf.Tensor)]


def function_nodes(graph: tf.Graph) -> list[Any]:
    """Returns the NodeDef of each operation of a graph and its library."""
    library = (node for function in graph._functions.values() for node in function.cached_definition.node_def)
    return [*(operation.node_def for operation in graph.get_operations()), *library]


def hidden_nodes(node: tf.data.Dataset) -> list[Any] | None:
    """Returns the NodeDefs of a pipeline that TensorFlow has rewritten, without handles; None if it has no graph."""
    try:
        graph = tf.compat.v1.GraphDef.FromString(serialized_graph(node).numpy())
    except (tf.errors.OpError, ValueError, TypeError):
        return None
    return [one for one in graph.node if one.attr["dtype"].type != tf.resource.as_datatype_enum]
