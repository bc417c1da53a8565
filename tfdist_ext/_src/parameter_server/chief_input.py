"""Keeps the in-memory input of `evaluate` and `predict` on the chief, which sends each batch to one worker.

A pipeline that the workers read is serialized with all its arrays, and sent to each of them. One pass does not repay
that.
"""

from __future__ import annotations

import math
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data.preprocessing import costs
from tfdist_ext._src.data.replicas.array_batches import ArrayBatches
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext._src.parameter_server.program.batch_loop import is_dense
from tfdist_ext._src.step.inputs.input_kinds import input_kind
from tfdist_ext._src.step.loop.loop import Loop

REASON = "its arrays are read only once"
_STAGES = {"_BatchDataset", "_MapDataset", "_ParallelMapDataset", "_PrefetchDataset", "_TakeDataset"}
# With smaller examples, the main cost is one call of `map` for each, which the workers can divide.
_SMALLEST_EXAMPLE_BYTES = 512


def slice_arrays(loop: Loop, adapter: Any) -> WorkerDataset | None:
    """Returns the batches of Keras' data adapter without a pipeline, or None if they need one."""
    if not _is_preparing_one_pass(loop) or type(adapter) is not compat.KerasArrayDataAdapter:
        return None
    if not ArrayBatches.accepts(arrays := compat.arrays_of(adapter)):
        return None
    # Keras' pipeline has a copy, which callbacks cannot change.
    copies = bool(loop.arguments.get("callbacks"))
    batches = ArrayBatches(arrays, int(adapter.batch_size), adapter.get_tf_dataset, copies)
    if batches.num_batches != adapter.num_batches:  # `keras.distribution` can make the adapter shard.
        return None
    size = None if adapter.has_partial_batch else batches.batch_size
    spec = tf.nest.map_structure(
        lambda leaf: tf.TensorSpec([size, *leaf.shape[1:]], leaf.dtype), batches.element_spec
    )
    strategy: Any = loop.strategy
    lengths = [len(range(i, batches.num_batches, strategy.max_workers)) for i in range(strategy.max_workers)]
    dataset = WorkerDataset([batches], spec, len(lengths), lengths, False, REASON, is_one_sequence=True)
    dataset.strategy = strategy
    return dataset


def stays_on_chief(loop: Loop | None, dataset: tf.data.Dataset) -> bool:
    """Returns whether the chief should read a pipeline that is being distributed."""
    if loop is None or not _is_preparing_one_pass(loop) or not is_dense(dataset.element_spec):
        return False
    compat.move_to_current_job(dataset)
    return input_kind(loop.arguments.get("x")) == "arrays" or _is_cheaper_to_read_than_to_send(dataset)


def _is_preparing_one_pass(loop: Loop) -> bool:
    return loop.kind in ("evaluate", "predict") and loop.callbacks is None


def _is_cheaper_to_read_than_to_send(dataset: tf.data.Dataset) -> bool:
    *stages, source = compat.dataset_nodes(dataset)
    if compat.dataset_type_name(source) != "_TensorSliceDataset" or not all(map(_is_cheap, stages)):
        return False
    sizes = (math.prod(tensor.shape[1:]) * tensor.dtype.size for tensor in compat.source_tensors(source))
    return sum(sizes) >= _SMALLEST_EXAMPLE_BYTES


def _is_cheap(stage: tf.data.Dataset) -> bool:
    return (
        compat.dataset_type_name(stage) in _STAGES
        and costs.are_trivial(costs.operation_types(stage))
        and not compat.unordered_steps(stage)
    )
