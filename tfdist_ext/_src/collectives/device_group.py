"""TensorFlow's collectives for tensors of static shapes, over the devices of a group of workers."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.device_sums import on_each
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.collectives.tensorflow_all_reduce import TensorFlowAllReduce
from tfdist_ext._src.collectives.watchdog import Watchdog

_GATHER = tf.raw_ops.CollectiveGatherV2
_SCATTER = functools.partial(tf.raw_ops.CollectiveReduceScatterV2, merge_op="Add", final_op="Id")


class DeviceGroup:
    """Implements `DeviceCollectives`. Creating it runs a collective on every worker of the group.

    Args:
        host: The workers.
        devices: The devices of this worker that take part.
        operations: TensorFlow's collectives over these devices of all workers.
        watchdog: Orders the collectives, and enforces their deadline.
        options: The options of `operations`.
        can_scatter: Whether they use NCCL.
    """

    def __init__(
        self,
        host: HostCollectives,
        devices: Sequence[str],
        operations: tf.distribute.CrossDeviceOps,
        watchdog: Watchdog,
        options: compat.CommunicationOptions,
        can_scatter: bool,
    ):
        self.devices, self.can_scatter = devices, can_scatter
        self._host, self._operations, self._watchdog, self._options = host, operations, watchdog, options
        self._all_reduce = TensorFlowAllReduce(host, devices, operations, watchdog)
        self._first, self._size = host.group.rank * len(devices), host.num_workers * len(devices)
        self._is_agreed = False
        self._ranks = self._find_ranks()

    def _find_ranks(self) -> list[int]:
        """Returns the rank of the device at each position in TensorFlow's collectives.

        TensorFlow sorts workers by name, so that task 10 precedes task 2, and the GPUs of a worker by their links.
        """

        def gather() -> list[tf.Tensor]:
            ranks = range(self._first, self._first + len(self.devices))
            return self._run(_GATHER, [tf.constant([rank], tf.float32) for rank in ranks], "ranks")

        try:
            return list(map(int, tf.function(gather, autograph=False)()[0].numpy()))
        except tf.errors.OpError as error:
            if (cause := self._watchdog.find_cause(error)) is None:
                raise
            raise cause from None

    def sum(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """See `DeviceCollectives`."""
        return self._all_reduce.sum_on_devices([tensors], self._options)[0]

    def scatter(self, matrices: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """See `DeviceCollectives`."""
        dtype, length = matrices[0].dtype, matrices[0].shape[1]
        wide = tf.float32 if dtype == tf.bfloat16 else dtype
        sent = self._each(
            lambda rows: tf.reshape(tf.cast(_in_order(rows, self._ranks), wide), [-1]), matrices
        )
        sums = self._run(_SCATTER, sent, "scatter", length)
        return self._each(lambda total: tf.cast(tf.reshape(total, [length]), dtype), sums)

    def gather(self, vectors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """See `DeviceCollectives`."""
        shape = self._size, vectors[0].shape[0]
        positions = sorted(range(self._size), key=self._ranks.__getitem__)
        wholes = self._copy(_GATHER, vectors, "gather", shape[1])
        return self._each(lambda whole: _in_order(tf.reshape(whole, shape), positions), wholes)

    def broadcast(self, vectors: Sequence[tf.Tensor], root: int, length: int) -> list[tf.Tensor]:
        """See `DeviceCollectives`."""
        ranks = itertools.count(self._first)

        def launch(input: tf.Tensor, ordering_token: Any, **arguments: Any) -> tf.Tensor:
            # These operations take no token. The watchdog orders them.
            if next(ranks) == root:
                return tf.raw_ops.CollectiveBcastSendV2(input=input, **arguments)
            return tf.raw_ops.CollectiveBcastRecvV2(shape=[length], T=input.dtype, **arguments)

        received = self._copy(launch, vectors, "broadcast", length, root)
        return self._each(lambda vector: tf.reshape(vector, [length]), received)

    @contextlib.contextmanager
    def agreed(self, is_agreed: bool = True) -> Iterator[None]:
        """See `DeviceCollectives`."""
        before = self._is_agreed
        self._is_agreed = before or is_agreed
        try:
            yield
        finally:
            self._is_agreed = before

    def _copy(
        self, op: Callable[..., tf.Tensor], vectors: Sequence[tf.Tensor], *signature: object
    ) -> list[tf.Tensor]:
        """Like `_run`, for a collective that does no arithmetic. TensorFlow does not pass bfloat16 to NCCL."""
        if vectors[0].dtype != tf.bfloat16:
            return self._run(op, vectors, *signature)
        received = self._run(
            op, self._each(functools.partial(tf.bitcast, type=tf.float16), vectors), *signature
        )
        return self._each(functools.partial(tf.bitcast, type=tf.bfloat16), received)

    def _run(
        self, op: Callable[..., tf.Tensor], tensors: Sequence[tf.Tensor], *signature: object
    ) -> list[tf.Tensor]:
        """Runs a collective after all earlier ones have finished, so NCCL can reuse the key of one like it."""
        key = compat.fixed_instance_key(tensors[0].dtype.name, *signature)
        keys = [key] * len(tensors) if self._is_agreed and self.can_scatter else None
        launch = functools.partial(
            compat.launch_collective, self._operations, op, tensors, self._options, keys
        )
        results = self._watchdog.watch(self._host, list(tensors), launch)
        compat.allow_calls_from_control_flow()
        return results

    def _each(
        self, function: Callable[[tf.Tensor], tf.Tensor], tensors: Sequence[tf.Tensor]
    ) -> list[tf.Tensor]:
        return on_each(self.devices, function, tensors)


def _in_order(rows: tf.Tensor, order: Sequence[int]) -> tf.Tensor:
    return rows if list(order) == sorted(order) else tf.gather(rows, order)
