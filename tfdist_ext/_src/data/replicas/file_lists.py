"""Shards a pipeline by giving each worker a slice of its list of file names.

This covers readers inside `interleave`, CSV readers and `drop_remainder` on repeated data. No element is read to
decide, so the shuffles of a pipeline that is rejected keep their order.
"""

from __future__ import annotations

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.inputs import batches

_READERS = ("tfrecorddataset", "textlinedataset", "fixedlengthrecorddataset", "csvdataset")
_LIST_STAGES = ("_TensorSlice", "_Shuffle", "_Repeat", "_Prefetch", "_Options", "_Map", "_ParallelMap")


def opens_files(stage: tf.data.Dataset) -> bool:
    """Returns whether a stage is a file reader or creates one at any depth of its function."""
    kinds = [compat.dataset_type_name(stage)]
    kinds += [kind for one in compat.dataset_functions(stage) for kind in compat.operation_types(one.graph)]
    return any(kind.lstrip("_").lower().startswith(_READERS) for kind in kinds)


def has_equal_steps(dataset: tf.data.Dataset, num_replicas: int) -> bool:
    """Returns whether a pipeline is endless and all its batches divide evenly among the replicas."""
    size = batches.static_num_rows(dataset.element_spec)
    return size is not None and size % num_replicas == 0 and _is_endless(dataset)


def names_of(reader: tf.data.Dataset) -> np.ndarray | None:
    """Returns the file names of a reader, or None unless they are one constant list."""
    stage = reader
    while inputs := compat.reader_inputs(stage):
        stage = inputs[0]
        is_names = stage.element_spec == tf.TensorSpec([], tf.string)
        if not is_names or not compat.dataset_type_name(stage).startswith(_LIST_STAGES):
            return None
    lists = compat.source_strings(reader)
    return np.reshape(np.array(lists[0].numpy(), object), -1) if len(lists) == 1 else None


def shard(dataset: tf.data.Dataset, names: np.ndarray, num_workers: int, index: int) -> tf.data.Dataset:
    """Returns a pipeline that reads every `num_workers`-th of its files.

    Raises:
        ValueError: The list cannot be divided.
    """
    if len(names) < num_workers:
        raise ValueError(f"there are {len(names)} files for {num_workers} workers")
    graph = tf.compat.v1.GraphDef.FromString(compat.serialized_graph(dataset).numpy())
    lists = {node.input[0] for node in graph.node if node.op.startswith(("TensorSliceDataset", "CSVDataset"))}
    tensors = [node.attr["value"].tensor for node in graph.node if node.name in lists and node.op == "Const"]
    if len(tensors) != 1 or not np.array_equal(
        tf.io.parse_tensor(tensors[0].SerializeToString(), tf.string).numpy(), names
    ):
        raise ValueError("the pipeline has other sources than its list of files")
    tensors[0].CopyFrom(tf.make_tensor_proto(names[index::num_workers]))
    sharded = compat.VariantDataset(
        compat.dataset_from_graph(graph.SerializeToString()), dataset.element_spec
    )
    sharded.tfdist_original = dataset  # Owns the seed generators.
    return sharded


def _is_endless(dataset: tf.data.Dataset) -> bool:
    return any(stage.cardinality() == tf.data.INFINITE_CARDINALITY for stage in compat.dataset_nodes(dataset))
