"""Fetches rows of many tables with one request and one response per parameter server."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist_ext._src.parameter_server.program.packing import Packing
from tfdist_ext._src.sharding.lookups.shards import ShardRouting
from tfdist_ext._src.sharding.lookups.stacks import Request
from tfdist_ext._src.sharding.stacking import Parts, grouped
from tfdist_ext._src.sharding.storage import TableShard


class RowExchange:
    """The `Fetch` of a worker.

    Args:
        transfer_dtype: Dtype in which rows are transferred, or None for their own.
        receive: Applied on the worker to the response of each server.

    Attributes:
        num_bytes: For each call, the bytes of the transferred IDs and rows.
    """

    def __init__(self, transfer_dtype: tf.DType | None, receive: Callable[[tf.Tensor], tf.Tensor]):
        self._transfer_dtype, self._receive = transfer_dtype, receive
        self.num_bytes: list[tf.Tensor] = []

    def __call__(self, requests: Sequence[Request]) -> list[tf.Tensor]:
        """Returns the rows of each request."""
        routings = [ShardRouting(request.tables, request.ids) for request in requests]
        shards = [
            TableShard(request.tables[index], position)
            for request, routing in zip(requests, routings, strict=True)
            for index, position in routing.shards
        ]
        found = iter(self._transfer(shards, [ids for routing in routings for ids in routing.wanted]))
        return [routing.restored([next(found) for _ in routing.shards]) for routing in routings]

    def _transfer(self, shards: Sequence[TableShard], wanted: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        devices, every = [shard.device for shard in shards], range(len(shards))
        requests = Packing([tf.TensorSpec([None], ids.dtype) for ids in wanted], devices, varying=every)
        specs = [shard.table.row_spec for shard in shards]
        responses = Packing(specs, devices, [self._transfer_dtype] * len(shards), varying=every)
        sent, received, served = requests.pack(wanted), [], [None] * len(shards)
        for request, asked, answered in zip(sent, requests.groups, responses.groups, strict=True):
            with tf.device(asked.device):
                arrived = requests.unpack_group(asked, request)
                for same in grouped(shards[member].table.stack_key for member in asked.members):
                    members, ids = [asked.members[i] for i in same], [arrived[i] for i in same]
                    rows = shards[members[0]].table.read([shards[member] for member in members], ids)
                    for member, own in zip(members, Parts.of(ids).split(rows), strict=True):
                        served[member] = own
                response = responses.pack_group(answered, served)
            received.append(self._receive(response))
        self.num_bytes.append(requests.varying_bytes(sent) + responses.varying_bytes(received))
        return responses.unpack(received)
