"""The function that applies the updates of one run on the servers.

Each server's operations are ordered by a token of its own, and by nothing else. A server therefore waits for another
only where it needs a value from it, as in global clipping or loss scaling.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server import scheduling
from tfdist_ext._src.parameter_server.executions.channels import TICKET_LENGTH, Channel, wrap
from tfdist_ext._src.parameter_server.program.layout import FIRST_PS, ReceivedPush
from tfdist_ext._src.parameter_server.program.train_program import TrainProgram

# The number of orders by which the first server can be ahead of another.
_MOST_ORDERS_AHEAD = 8


class ServerLoop:
    """Traces the servers' functions.

    Args:
        program: A traced program.
        channels: One for each server that the program uses, starting with the first.
        combines: Whether an update can have several pushes.
        merges: Whether held pushes are combined before their update.
        is_damped: Whether the learning rate is multiplied by the factor of an order.

    Attributes:
        run: The function `request -> [report, *logs]`; see `scheduling.Service`. It returns when all servers have
            applied the same updates. The logs are those of the last update, if there was one.
        clear: The function that deletes all stored pushes.
    """

    def __init__(
        self,
        program: TrainProgram,
        channels: Sequence[Channel],
        combines: bool,
        merges: bool,
        is_damped: bool,
    ):
        self._program, self._channels, self._is_damped = program, channels, is_damped
        self._folding = program.folding() if combines else None

        def each(shape: list[None], dtype: tf.DType) -> list[tf.TensorSpec]:
            return [tf.TensorSpec(shape, dtype)] * len(channels)

        specs = each([], tf.bool), each([None], tf.int64), each([None], tf.float64), each([], tf.int64)
        with tf.device(FIRST_PS):
            self._update = _trace(self._trace_update, *specs)
            self._merge = _trace(self._trace_merge, *specs[:3]) if merges else None
            self.run = _trace(self._trace_run, tf.TensorSpec([], tf.string))
            self.clear = _trace(lambda: [channel.clear() for channel in channels] and None)

    def _trace_run(self, request: tf.Tensor) -> list[tf.Tensor]:
        with compat.explicit_order(), tf.device(FIRST_PS):
            (epoch,) = tf.raw_ops.PyFunc(input=[request], token=scheduling.BEGIN_RUN, Tout=[tf.int64])
            tokens, busy = [], []
            for channel in self._channels:
                with tf.device(channel.device):
                    tokens.append(tf.constant(True))
                    busy.append(tf.constant(0.0, tf.float64))
            specs = self._update.structured_outputs[1]
            logs = [
                tf.zeros([size or 0 for size in log.shape] if log.shape else [], log.dtype) for log in specs
            ]
            scalar = tf.TensorShape([])
            scalars = [scalar] * len(tokens)
            # The scheduler times the first server.
            _, tokens, busy, logs = tf.while_loop(
                lambda more, *_: more,
                lambda _, *state: self._carry_out_order(epoch, *state),
                (tf.constant(True), tokens, busy[1:], logs),
                shape_invariants=(scalar, scalars, scalars[1:], [log.shape for log in specs]),
                parallel_iterations=_MOST_ORDERS_AHEAD,
            )
            with tf.control_dependencies(tokens):
                report = tf.raw_ops.PyFunc(input=[epoch, *busy], token=scheduling.END_RUN, Tout=[tf.string])
                return [*report, *logs]

    def _carry_out_order(
        self, epoch: tf.Tensor, tokens: list[tf.Tensor], busy: list[tf.Tensor], logs: list[tf.Tensor]
    ) -> tuple:
        with tf.control_dependencies(tokens[:1]):
            more, integers, floats = tf.raw_ops.PyFunc(
                input=[epoch], token=scheduling.NEXT_ORDER, Tout=[tf.bool, tf.int64, tf.float64]
            )
        for tensor, shape in ((more, []), (integers, [None]), (floats, [None])):
            tensor.set_shape(shape)
        parts = []
        for channel in self._channels:
            with tf.device(channel.device):
                sizes = tf.concat([tf.constant([3, 1], tf.int64), integers[:3]], 0)
                _, kind, pushes, deleted, tickets = tf.split(integers, sizes, num=5)
                parts.append((pushes, tf.identity(floats), tf.reshape(kind, []), deleted, tickets))
        pushes, numbers, kinds, deleted, tickets = map(list, zip(*parts, strict=True))
        started = list(map(_start_timer, self._channels[1:], tokens[1:], pushes[1:], busy))
        tokens, busy = [tokens[0], *(token for token, _ in started)], [timer for _, timer in started]
        has_pushes = tf.size(pushes[0]) > 0
        if (merge := self._merge) is not None:
            is_merge, before = kinds[0] == scheduling.MERGE, tokens
            tokens = tf.cond(is_merge, lambda: merge(before, pushes, numbers), lambda: before)
            has_pushes &= ~is_merge
        tokens, logs = tf.cond(
            has_pushes, lambda: self._update(tokens, pushes, numbers, kinds), lambda: (tokens, logs)
        )
        tokens = list(map(self._finish_order, self._channels, tokens, deleted, tickets))
        return more, tokens, list(map(_stop_timer, self._channels[1:], tokens[1:], busy)), logs

    def _finish_order(
        self, channel: Channel, token: tf.Tensor, deleted: tf.Tensor, tickets: tf.Tensor
    ) -> tf.Tensor:
        """Deletes pushes, and issues tickets with the server's small variables as they are between two updates."""

        def issue_all() -> tf.Tensor:
            variables = wrap(self._program.plan.read_on_ps(channel.device))

            def issue(rest: tf.Tensor) -> list[tf.Tensor]:
                ticket, rest = tf.split(rest, [TICKET_LENGTH, -1])
                with tf.control_dependencies([channel.issue(ticket, variables)]):
                    return [tf.identity(rest)]

            return tf.while_loop(lambda rest: tf.size(rest) > 0, issue, [tickets], parallel_iterations=1)[0]

        with tf.device(channel.device):
            with tf.control_dependencies([token]):
                has_tickets = tf.identity(tf.size(tickets) > 0)
                deletion = channel.delete(deleted)
            issued = tf.cond(has_tickets, issue_all, lambda: tickets)
            with tf.control_dependencies([deletion, issued]):
                return tf.identity(token)

    def _trace_update(
        self,
        tokens: list[tf.Tensor],
        pushes: list[tf.Tensor],
        numbers: list[tf.Tensor],
        kinds: list[tf.Tensor],
    ) -> tuple[list[tf.Tensor], list[tf.Tensor]]:
        compat.return_early()
        tensors: dict[int, tf.Tensor] = {}
        for channel, push_ids, floats in zip(self._channels, pushes, numbers, strict=True):
            tensors.update(self._combined(channel, push_ids, floats))
        push = ReceivedPush(self._program.layout, [tensors[position] for position in sorted(tensors)])
        factor = tf.cast(numbers[0][0], tf.float32) if self._is_damped else None
        logs = self._program.apply_received([push], factor, kinds[0] == scheduling.FRESH)
        return self._ordered_by(tokens), logs

    def _trace_merge(
        self, tokens: list[tf.Tensor], pushes: list[tf.Tensor], numbers: list[tf.Tensor]
    ) -> list[tf.Tensor]:
        compat.return_early()
        packing = self._program.layout.packing
        for channel, push_ids, floats in zip(self._channels, pushes, numbers, strict=True):
            combined = self._combined(channel, push_ids, floats)
            tensors = [combined.get(position) for position in range(len(packing.specs))]
            with tf.device(channel.device):
                groups = [group for group in packing.groups if group.device == channel.device]
                channel.store(push_ids[0], [packing.pack_group(group, tensors) for group in groups])
        return self._ordered_by(tokens)

    def _ordered_by(self, tokens: list[tf.Tensor]) -> list[tf.Tensor]:
        return compat.order_by_device(
            {channel.device: token for channel, token in zip(self._channels, tokens, strict=True)}
        )

    def _combined(self, channel: Channel, push_ids: tf.Tensor, floats: tf.Tensor) -> Mapping[int, tf.Tensor]:
        with tf.device(channel.device):
            if self._folding is None:
                return self._read(channel, push_ids[0])
            weights, rows = tf.split(floats[1:], 2)
            return self._folding.fold(lambda index: self._read(channel, push_ids[index]), weights, rows)

    def _read(self, channel: Channel, push_id: tf.Tensor) -> Mapping[int, tf.Tensor]:
        packing = self._program.layout.packing
        groups = [group for group in packing.groups if group.device == channel.device]
        return packing.unpack_groups(groups, channel.read(push_id, list(map(packing.spec_of, groups))))


def _start_timer(
    channel: Channel, token: tf.Tensor, order: tf.Tensor, seconds: tf.Tensor
) -> tuple[tf.Tensor, tf.Tensor]:
    """Returns a token that waits for the start of a timer, and the timer. It starts when the server has its order."""
    with tf.device(channel.device):
        with tf.control_dependencies([token, order]):
            began = compat.timestamp()
        with tf.control_dependencies([began]):
            return tf.identity(token), seconds - began


def _stop_timer(channel: Channel, token: tf.Tensor, timer: tf.Tensor) -> tf.Tensor:
    with tf.device(channel.device), tf.control_dependencies([token]):
        return timer + compat.timestamp()


def _trace(function: Any, *specs: Any) -> Any:
    return tf.function(function, autograph=False).get_concrete_function(*specs)
