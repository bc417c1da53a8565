"""Reads and sets the counter from which a reshuffling dataset derives the order of its next pass.

TensorFlow exposes the counter only in the serialized state of an iterator, and sets it when that state is restored.
"""

from __future__ import annotations

import contextlib
import functools
from typing import Any

import tensorflow as tf
from google.protobuf.message import DecodeError  # type: ignore[import-untyped]
from tensorflow.core.framework import dataset_pb2, tensor_pb2

from tfdist_ext._src.base.compat.dataset_sources import source_tensors
from tfdist_ext._src.base.compat.dataset_stages import empty_shuffle_like
from tfdist_ext._src.base.compat.datasets import VariantDataset, dataset_nodes, dataset_type_name

_KEY = b"epoch_num_random_samples"
_SAMPLES_PER_PASS = 2
# Sharing the generator of a shuffle serializes its input, whereas its own iterator serializes each buffer slot.
_MAX_INPUT_BYTES, _MAX_BUFFER_SIZE = 64 << 20, 60_000


def shuffle_counter(stage: tf.data.Dataset) -> int | None:
    """Returns the counter of a stage that reshuffles, or None if reading it is impossible or too expensive."""
    probe = _probe(stage) if _is_supported() else None
    return None if probe is None else _exchange(probe, None)


def set_shuffle_counter(stage: tf.data.Dataset, value: int) -> None:
    """Restores a result of `shuffle_counter`."""
    _exchange(_probe(stage), value)


@functools.cache
def _is_supported() -> bool:
    """Checks the format of the state on a separate dataset, because a failed read would advance the counter."""
    try:
        stage = tf.data.Dataset.range(1).shuffle(1, seed=1)
        return [_exchange(stage, value) for value in (6, None, None)] == [0, 6, 6]
    except (tf.errors.OpError, DecodeError, LookupError, ValueError):
        return False


def _probe(stage: Any) -> tf.data.Dataset | None:
    """Returns a dataset that uses the counter of a stage, and no other counter when it is opened."""
    if dataset_type_name(stage) == "_RandomDataset":
        return stage
    if dataset_type_name(stage) != "_ShuffleDataset" or not hasattr(stage, "_buffer_size"):
        return None
    tensors = [one for node in dataset_nodes(stage) for one in source_tensors(node)]
    if int(stage._buffer_size) > 1000 and sum(map(_num_bytes, tensors)) <= _MAX_INPUT_BYTES:
        with contextlib.suppress(tf.errors.OpError, DecodeError), tf.device(stage._variant_tensor.device):
            return empty_shuffle_like(stage)
    return stage if int(stage._buffer_size) <= _MAX_BUFFER_SIZE else None


def _num_bytes(tensor: tf.Tensor) -> float:
    if tensor.dtype == tf.string:
        return int(tf.strings.length(tensor).numpy().sum())
    return float("inf") if tensor.dtype == tf.variant else tensor.shape.num_elements() * tensor.dtype.size


def _exchange(dataset: Any, value: int | None) -> int:
    """Returns the counter and sets it to `value`. With None, it keeps its value."""
    options = tf.data.Options()
    options.autotune.enabled = options.experimental_optimization.apply_default_optimizations = False
    options.experimental_optimization.inject_prefetch = options.experimental_warm_start = False
    options.experimental_symbolic_checkpoint = False
    with tf.device(dataset._variant_tensor.device):
        iterator = iter(VariantDataset(dataset._variant_tensor, dataset.element_spec).with_options(options))
        state = tf.raw_ops.SerializeIterator(
            resource_handle=iterator._iterator_resource, external_state_policy=1
        )
        parts = _parts(state)
        (index,) = (index for index, part in enumerate(parts) if _KEY in part)
        part = tensor_pb2.VariantTensorDataProto.FromString(parts[index])
        (place,) = (place for place, key in enumerate(part.metadata.split(b"@@")[1:]) if key.endswith(_KEY))
        values = _uncompressed(part.tensors[0])
        counter = int(values[place]) - _SAMPLES_PER_PASS
        values[place] = tf.constant(counter if value is None else value, tf.int64)
        part.tensors[0].CopyFrom(_proto(tf.raw_ops.CompressElement(components=values)))
        edited = tensor_pb2.TensorProto(
            dtype=tf.variant.as_datatype_enum, tensor_shape=state.shape.as_proto()
        )
        parts[index] = part.SerializeToString()
        for one in parts:
            edited.variant_val.add().MergeFromString(one)
        tf.raw_ops.DeserializeIterator(
            resource_handle=iterator._iterator_resource, serialized=_tensor(edited)
        )
    return counter


def _uncompressed(proto: Any) -> list[tf.Tensor]:
    components = dataset_pb2.CompressedElement.FromString(proto.variant_val[0].metadata).component_metadata
    return tf.raw_ops.UncompressElement(
        compressed=_tensor(proto),
        output_types=[tf.as_dtype(one.dtype) for one in components],
        output_shapes=[tf.TensorShape(one.tensor_shape) for one in components],
    )


def _parts(state: tf.Tensor) -> list[bytes]:
    """Splits a vector of variants, which is serialized as their lengths in base 128 followed by their contents."""
    content, offset, sizes = _proto(state).tensor_content, 0, []
    for _ in range(len(state)):
        size = shift = 0
        while not shift or content[offset - 1] & 128:
            size, shift, offset = size | (content[offset] & 127) << shift, shift + 7, offset + 1
        sizes.append(size)
    return [content[offset : (offset := offset + size)] for size in sizes]


def _proto(tensor: tf.Tensor) -> Any:
    return tensor_pb2.TensorProto.FromString(tf.io.serialize_tensor(tensor).numpy())


def _tensor(proto: Any) -> tf.Tensor:
    return tf.io.parse_tensor(proto.SerializeToString(), tf.variant)
