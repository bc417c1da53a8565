"""The function that a worker runs for as long as it gets tickets."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server import scheduling
from tfdist_ext._src.parameter_server.executions.channels import Channel, unwrap
from tfdist_ext._src.parameter_server.program.layout import FIRST_PS
from tfdist_ext._src.parameter_server.program.packing import Packing
from tfdist_ext._src.parameter_server.program.train_program import TrainProgram
from tfdist_ext._src.parameter_server.update_policies.scheduler import STOP, Ticket

_HOST = "/device:CPU:0"
# Joining copies a tensor on both sides, which above this size costs more than a message of its own.
_JOIN_BELOW_BYTES = 128 << 10


def trace_worker_loop(program: TrainProgram, channels: Sequence[Channel]) -> Any:
    """Returns the function `(identity, cursors, handles) -> cursors`, for all workers.

    `identity` is `[epoch, worker, loop]`. Each input pipeline has a `Cursor`, and two handles: its iterator and its
    queue. A push is reported only after every server has stored its part, so the death of a worker cannot leave half
    of one applied.

    Args:
        program: A traced program that takes the small variables as arguments.
        channels: One for each server that the program uses, starting with the first.
    """

    def loop(identity: tf.Tensor, cursors: tf.Tensor, handles: tf.Tensor) -> tf.Tensor:
        with compat.explicit_order():
            return _WorkerLoop(program, channels, identity, handles).build(cursors)

    specs = (
        tf.TensorSpec([3], tf.int64),
        tf.TensorSpec([None, 3], tf.int64),
        tf.TensorSpec([None], tf.resource),
    )
    return tf.function(loop, autograph=False).get_concrete_function(*specs)


class _WorkerLoop:
    """Builds the graph. Its state is, for each server: the ticket there, the ticket on the worker, and variables."""

    def __init__(
        self, program: TrainProgram, channels: Sequence[Channel], identity: tf.Tensor, handles: tf.Tensor
    ):
        self._program, self._channels, self._handles = program, channels, handles
        self._identity = identity
        self._loop = identity[2]
        self._queues, self._loops = [], []
        for channel in channels:
            with tf.device(channel.device):
                _, worker, loop = tf.unstack(tf.identity(identity))
                self._queues.append(channel.queue_of(worker))
                self._loops.append(loop)

    def build(self, cursors: tf.Tensor) -> tf.Tensor:
        with tf.device(FIRST_PS):
            started = tf.raw_ops.PyFunc(
                input=[self._identity, cursors], token=scheduling.STARTED, Tout=[tf.bool]
            )
        state = self._receive([started] * len(self._channels))
        with tf.device(_HOST):
            cursors = tf.identity(cursors)
        return tf.while_loop(self._continues, self._push, (cursors, *state), parallel_iterations=1)[0]

    def _receive(self, after: Sequence[Sequence[Any]]) -> tuple[list, list, list]:
        """Waits for the ticket of every server. Each issues it only after it has applied all earlier updates."""
        groups, specs = self._program.plan.packing.groups, self._program.cached_specs
        keys, tickets, cached = [], [], [None] * len(groups)
        for channel, queue, loop, operations in zip(
            self._channels, self._queues, self._loops, after, strict=True
        ):
            own = [index for index, group in enumerate(groups) if group.device == channel.device]
            with tf.device(channel.device), tf.control_dependencies(operations):
                ticket, wrapped = channel.receive(queue, loop)
                keys.append(Ticket.of(tf.unstack(ticket)).push_id)
                buckets = unwrap(wrapped, [specs[index] for index in own])
            ticket, *buckets = _transfer([ticket, *buckets], channel.device, _HOST)
            tickets.append(ticket)
            for index, bucket in zip(own, buckets, strict=True):
                cached[index] = bucket
        return keys, tickets, cached

    def _continues(self, cursors: tf.Tensor, keys: list, tickets: list, cached: list) -> tf.Tensor:
        with tf.device(_HOST):
            fields = Ticket.of(tf.unstack(tf.stack(tickets), axis=1))
            return tf.reduce_all((fields.iterator != STOP) & (fields.loop == self._loop))

    def _push(self, cursors: tf.Tensor, keys: list, tickets: list, cached: list) -> tuple:
        program, layout = self._program, self._program.layout
        with tf.device(_HOST):
            ticket = Ticket.of(tf.unstack(tickets[0]))
            handle, queue = (
                tf.raw_ops.GatherV2(params=self._handles, indices=2 * ticket.iterator + offset, axis=0)
                for offset in range(2)
            )
            cursors = tf.tensor_scatter_nd_update(cursors, [[ticket.iterator]], [tf.stack(ticket.cursor)])
            command = tf.stack(ticket.command)
        iterator = tf.nest.pack_sequence_as(program.iterator_spec, [handle], expand_composites=True)
        outputs = program.compute_next((iterator, queue, command), cached, ticket.stream_index, [])
        counts, buckets, _ = program.divide(outputs)
        with tf.device(_HOST):
            pulled = program.bytes_pulled(counts) + program.plan.packing.num_bytes
            numbers = [self._identity[0], ticket.worker, ticket.push_id, layout.num_rows(buckets), pulled]
            numbers.append(program.bytes_pushed(buckets))
            header = tf.concat([[tf.cast(n, tf.int64) for n in numbers], tf.shape(counts[0], tf.int64)], 0)
            buckets = layout.without_row_count(buckets)
        stored = []
        for channel, key in zip(self._channels, keys, strict=True):
            own = [
                index for index, group in enumerate(layout.packing.groups) if group.device == channel.device
            ]
            if channel.device == FIRST_PS:
                header, *moved = _transfer([header, *(buckets[index] for index in own)], _HOST, FIRST_PS)
                for index, bucket in zip(own, moved, strict=True):
                    buckets[index] = bucket
            stored.append(channel.store(key, [buckets[index] for index in own]))
        with tf.device(FIRST_PS):
            weights = layout.weights(buckets)
            with tf.control_dependencies(stored):
                arrived = tf.raw_ops.PyFunc(input=[header, weights], token=scheduling.ARRIVED, Tout=[tf.bool])
        return cursors, *self._receive([arrived, *([operation] for operation in stored[1:])])


def _transfer(tensors: Sequence[tf.Tensor], source: str, target: str) -> list[tf.Tensor]:
    """Returns tensors on another device. The small ones share one message."""
    specs = [tf.TensorSpec(tensor.shape, tensor.dtype) for tensor in tensors]
    packing = Packing(specs, [target] * len(tensors), below_bytes=_JOIN_BELOW_BYTES)
    with tf.device(source):
        packed = packing.pack(tensors)
    with tf.device(target):
        return packing.unpack([tf.identity(message) for message in packed])
