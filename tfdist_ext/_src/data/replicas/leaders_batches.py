"""Gives all workers the leader's batches of a pipeline that runs Python code.

A shared seed does not make such a pipeline reproducible: its threads, those of the validation data and the callbacks
take numbers from `np.random` in any order. Every worker still reads the pipeline, and the leader sends a batch only if
another worker's differs.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data import seeding
from tfdist_ext._src.data.replicas import local_passes
from tfdist_ext._src.data.replicas.distributed_dataset import DistributedDataset
from tfdist_ext._src.data.replicas.divisions import Division, EvenDivision, LiveDivision
from tfdist_ext._src.data.replicas.exchanging_pipeline import ExchangingPipeline, _stream, plain

_SENDABLE = (tf.TensorSpec, tf.RaggedTensorSpec, tf.SparseTensorSpec)
_PYTHON_CALLS = frozenset(["PyFunc", "EagerPyFunc"])


def follow(dataset: tf.data.Dataset, distributed: DistributedDataset, strategy: Any) -> DistributedDataset:
    """Returns a dataset of the leader's batches if the workers might disagree on them, else `distributed`.

    Args:
        dataset: A dataset of global batches that is meant to be the same on all workers.
        distributed: What `from_global_dataset` returned for it.
        strategy: The strategy.
    """
    if strategy.extended.num_workers == 1 or distributed.sharding.policy != "DATA":
        return distributed
    stages = list(compat.dataset_nodes(dataset))
    in_python = [stage for stage in stages if _calls_python(stage)]
    if distributed.input_layout["splits_early"]:
        # Whole batches would undo the division of the preprocessing, so only a certain race justifies them.
        in_python = [stage for stage in in_python if compat.map_parallelism(stage) not in (None, 1)]
    is_sendable = all(isinstance(spec, _SENDABLE) for spec in tf.nest.flatten(dataset.element_spec))
    if not in_python or not is_sendable or any(map(compat.cache_file, stages)):
        return distributed
    replica_ids = strategy.extended.local_replica_ids
    even = EvenDivision(replica_ids, strategy.num_replicas_in_sync)
    opening = local_passes.OpenLocal(*seeding.own_order(dataset), division=even)
    followed = _LeadersBatches(
        strategy,
        dataclasses.replace(
            opening,
            following=lambda live: dataclasses.replace(opening, division=LiveDivision(replica_ids, live)),
        ),
        distributed.sharding,
        distributed.batch_spec,
        distributed.cardinality,
        batches_a_pass=distributed.batches_a_pass,
    )
    followed.batch_size = distributed.batch_size
    return followed


def _calls_python(stage: tf.data.Dataset) -> bool:
    graphs = (function.graph for function in compat.dataset_functions(stage))
    return any(_PYTHON_CALLS.intersection(compat.operation_types(graph)) for graph in graphs)


class _LeadersBatches(DistributedDataset):
    def _endless(self, local: tf.data.Dataset) -> tf.data.Dataset:
        """Returns pairs of a positive hash and the serialized tensors of a batch; after the end, the hash is 0."""
        if not self.sharding.by_rows:  # A checkpoint has restored sharding by file.
            return super()._endless(local)

        @plain
        def serialized(*components: Any) -> tuple[tf.Tensor, tf.Tensor]:
            batch = local_passes.unwrapped(components, local.element_spec)
            tensors = tf.nest.flatten(batch, expand_composites=True)
            strings = tf.stack([tf.io.serialize_tensor(tensor) for tensor in tensors])
            hashes = tf.strings.reduce_join(
                tf.strings.as_string(tf.strings.to_hash_bucket_fast(strings, 2**62))
            )
            return tf.strings.to_hash_bucket_fast(hashes, 2**62) + 1, strings

        pairs = local.map(serialized)
        end = tf.zeros([], tf.int64), tf.fill(pairs.element_spec[1].shape, "")
        return pairs.concatenate(tf.data.Dataset.from_tensors(end).repeat())

    def _exchanging(self, elements: tf.data.Dataset) -> ExchangingPipeline:
        if not self.sharding.by_rows:
            return super()._exchanging(elements)
        spec, division = self._open_local(0).element_spec, self._open_local.division
        assert division is not None
        return _Pipeline(elements, self._strategy.extended, spec, self.batch_size, division)


class _Pipeline(ExchangingPipeline):
    """Exchanges the hash of each batch, and the leader's batch if the hashes differ. A pass ends with the leader's."""

    def __init__(
        self, elements: tf.data.Dataset, extended: Any, spec: Any, batch_size: int | None, division: Division
    ):
        self._spec, self._batch_size, self._division = spec, batch_size, division
        super().__init__(elements, extended)

    def _compare(self, number: int, index: int, count: int, own: int) -> tuple[np.int64, np.bool_, np.bool_]:
        number, _, hashes, _ = self._exchange(number, index, count, own > 0, [own], np.zeros(0, np.int64))
        return np.int64(number), np.bool_(hashes[0] > 0), np.bool_((hashes != hashes[0]).any())

    def _send(self, number: int, own: bytes) -> bytes:
        payload = b"" if self._extended.data_group.rank else own
        gathered = self._extended.exchange_input(_stream(number), np.frombuffer(payload, np.uint8))
        return own if gathered is None else gathered[0].tobytes()

    def _with_exchange(self, elements: tf.data.Dataset) -> tf.data.Dataset:
        @plain
        def exchanged(state: Any, element: Any) -> Any:
            (number, count), (index, (own, strings)) = state, element
            results = tf.numpy_function(
                self._compare, [number, index, count, own], [tf.int64, tf.bool, tf.bool]
            )
            number, has_data, differs = (tf.reshape(result, []) for result in results)

            def of_leader() -> tf.Tensor:
                received = tf.numpy_function(self._send, [number, tf.io.serialize_tensor(strings)], tf.string)
                return tf.reshape(tf.io.parse_tensor(received, tf.string), strings.shape)

            return (number, count + 1), (has_data, tf.cond(has_data & differs, of_leader, lambda: strings))

        @plain
        def split(_: tf.Tensor, strings: tf.Tensor) -> tuple[Any, tf.Tensor]:
            specs = tf.nest.flatten(self._spec, expand_composites=True)
            tensors = [
                tf.ensure_shape(tf.io.parse_tensor(string, spec.dtype), spec.shape)
                for string, spec in zip(tf.unstack(strings), specs, strict=True)
            ]
            batch = tf.nest.pack_sequence_as(self._spec, tensors, expand_composites=True)
            return self._division.split(batch, tf.zeros([], tf.int64), self._batch_size)

        numbered = tf.data.Dataset.zip(tf.data.Dataset.counter(), elements)
        exchanges = numbered.scan((tf.constant(-1, tf.int64), tf.constant(0, tf.int64)), exchanged)
        return exchanges.take_while(plain(lambda has_data, _: has_data)).map(split)
