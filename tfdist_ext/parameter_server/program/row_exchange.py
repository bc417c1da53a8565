"""Fetches rows of many tables with one request and one response per parameter server."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import keras
import tensorflow as tf

from tfdist_ext.parameter_server.program.packing import Packing
from tfdist_ext.sharding import fusion
from tfdist_ext.sharding.storage import storage_of


class _Shard(NamedTuple):
    device: str
    spec: tf.TensorSpec
    read: Callable[[tf.Tensor], tf.Tensor]


class _TableLookups:
    """Routes the distinct IDs of all lookups in one table to its shards, and their rows back."""

    def __init__(self, variable: keras.Variable, ids: Sequence[tf.Tensor]):
        storage = storage_of(variable)
        self.shards = [
            _Shard(shard.device, storage.row_spec, functools.partial(storage.read, position))
            for position, shard in enumerate(storage.shards)
        ]
        distinct, self._positions = ids[0], None
        if len(ids) > 1:
            distinct, positions = tf.unique(tf.concat(ids, 0))
            self._positions = tf.split(positions, [tf.size(some) for some in ids])
        self.wanted, self._order = [distinct], None
        if len(self.shards) > 1:
            owners, rows = storage.locate(distinct)
            self.wanted = tf.dynamic_partition(rows, owners, len(self.shards))
            self._order = tf.dynamic_partition(tf.range(tf.size(rows)), owners, len(self.shards))

    def results(self, of_shards: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        rows = of_shards[0] if self._order is None else tf.dynamic_stitch(self._order, of_shards)
        return [rows] if self._positions is None else [tf.gather(rows, some) for some in self._positions]


class RowExchange:
    """Collects lookups while a step is traced, and then builds their transfers.

    Args:
        transfer_dtype: Dtype in which rows are transferred, or None for their own.
        receive: Applied on the worker to the response of each server.

    Attributes:
        dependents: The operations that wait for this exchange, whose results therefore cannot be its IDs.
    """

    def __init__(self, transfer_dtype: tf.DType | None, receive: Callable[[tf.Tensor], tf.Tensor]):
        self._transfer_dtype, self._receive = transfer_dtype, receive
        self._marker = tf.no_op()
        self.dependents = fusion.Dependents(self._marker)
        self._lookups: dict[int, tuple[keras.Variable, list[tf.Tensor], list[tf.Tensor]]] = {}

    def add(self, variable: keras.Variable, ids: tf.Tensor) -> tf.Tensor:
        """Returns the rows of a vector of distinct, valid, non-negative IDs; see `Shard.read` for keys."""
        with tf.control_dependencies([self._marker]):
            rows = fusion.stand_in(storage_of(variable).row_spec)
        _, all_ids, results = self._lookups.setdefault(id(variable), (variable, [], []))
        all_ids.append(ids)
        results.append(rows)
        return rows

    def build(self) -> tf.Tensor:
        """Connects the results of `add`, and returns the number of bytes of the transferred IDs and rows."""
        tables = [_TableLookups(variable, ids) for variable, ids, _ in self._lookups.values()]
        rows, num_bytes = self._fetch(
            [shard for table in tables for shard in table.shards],
            [some for table in tables for some in table.wanted],
        )
        following = iter(rows)
        for table, (_, _, results) in zip(tables, self._lookups.values(), strict=True):
            for pair in zip(results, table.results([next(following) for _ in table.shards]), strict=True):
                fusion.connect(*pair)
        return num_bytes

    def _fetch(self, shards: list[_Shard], wanted: list[tf.Tensor]) -> tuple[list[tf.Tensor], tf.Tensor]:
        devices, every = [shard.device for shard in shards], range(len(shards))
        requests = Packing([tf.TensorSpec([None], ids.dtype) for ids in wanted], devices, varying=every)
        specs = [shard.spec for shard in shards]
        responses = Packing(specs, devices, [self._transfer_dtype] * len(shards), varying=every)
        sent, received, served = requests.pack(wanted), [], [None] * len(shards)
        for request, asked, answered in zip(sent, requests.groups, responses.groups, strict=True):
            with tf.device(asked.device):
                for member, ids in zip(asked.members, requests.unpack_group(asked, request), strict=True):
                    served[member] = shards[member].read(ids)
                response = responses.pack_group(answered, served)
            received.append(self._receive(response))
        return responses.unpack(received), requests.varying_bytes(sent) + responses.varying_bytes(received)
