"""Routes the reductions of a multi-worker strategy through TensorFlow's collectives."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.cross_device import RingAllReduce, divided
from tfdist_ext._src.collectives.device_sums import Value, sum_on_devices
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.collectives.watchdog import Watchdog


class TensorFlowAllReduce(RingAllReduce):
    """Reduces the values of replicas on their devices. Gathers and eager reductions use the ring.

    Args:
        host: The collectives of the process group.
        devices: The device of each local replica.
        operations: TensorFlow's collectives over all replicas.
        watchdog: Enforces their deadline.
    """

    def __init__(
        self,
        host: HostCollectives | None,
        devices: Sequence[str],
        operations: tf.distribute.CrossDeviceOps,
        watchdog: Watchdog,
    ):
        super().__init__(host, len(devices))
        self._devices = devices
        self._operations = operations
        self._watchdog = watchdog

    def sum_on_devices(
        self, per_replica: Sequence[Sequence[Value]], options: compat.CommunicationOptions
    ) -> list[list[Value]]:
        """Returns the sum of each value on each local device."""
        # Without `timeout_seconds`: see `Watchdog`.
        options = compat.CommunicationOptions(options.bytes_per_pack, None, options.implementation)
        return self._watchdog.watch(
            self._host,
            per_replica,
            lambda: sum_on_devices(self._operations, options, per_replica, self._devices, self),
        )

    def batch_reduce_implementation(
        self,
        reduce_op: tf.distribute.ReduceOp,
        value_destination_pairs: Sequence[tuple[compat.PerReplica, Any]],
        options: compat.CommunicationOptions,
    ) -> list[compat.Mirrored]:
        """See `tf.distribute.CrossDeviceOps`."""
        per_replica = [list(value.values) for value, _ in value_destination_pairs]
        if tf.executing_eagerly() or any(len(values) != len(self._devices) for values in per_replica):
            return super().batch_reduce_implementation(reduce_op, value_destination_pairs, options)
        per_replica = [list(map(compat.as_tensor_or_slices, values)) for values in per_replica]
        sums = self.sum_on_devices(per_replica, options)
        return [
            self._deliver(reduce_op, totals, destinations)
            for totals, (_, destinations) in zip(sums, value_destination_pairs, strict=True)
        ]

    def _deliver(
        self, reduce_op: tf.distribute.ReduceOp, totals: Sequence[Value], destinations: Any
    ) -> compat.Mirrored:
        results = []
        for total, device in zip(totals, self._devices, strict=True):
            with tf.device(device):
                if reduce_op == tf.distribute.ReduceOp.MEAN:
                    total = divided(total, len(totals) * self.num_workers)
                results.append(tf.stop_gradient(total))
        if isinstance(destinations, compat.DistributedValues) and len(destinations.values) == len(results):
            return compat.regroup(results, wrap_class=compat.Mirrored)
        return compat.broadcast_to_devices(results[0], destinations, always_mirrored=True)
