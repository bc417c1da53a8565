"""How do the devices of one host train together?"""

from __future__ import annotations

import inspect
import itertools
from collections.abc import Sequence

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives import device_sums
from tfdist_ext._src.collectives.cross_device import RingAllReduce
from tfdist_ext._src.synchronous import local_devices
from tfdist_ext._src.synchronous.extended import SynchronousExtended, pack_bytes
from tfdist_ext._src.synchronous.gpu_memory import let_memory_grow
from tfdist_ext._src.synchronous.strategy import SynchronousStrategy

# TensorFlow names its collectives by group key; strategies that share keys break each other's shapes.
_key_bases = itertools.count(1)
_KEYS_PER_STRATEGY = 10_000


def next_collective_key_base() -> int:
    """Returns a first collective group key that no other strategy of this process uses."""
    return next(_key_bases) * _KEYS_PER_STRATEGY


def check_cross_device_ops(cross_device_ops) -> None:
    """Refuses what is no instance of `tf.distribute.CrossDeviceOps`.

    Args:
        cross_device_ops: The user's argument.

    Raises:
        TypeError: A class instead of an instance, or something else.
    """
    if cross_device_ops is None or isinstance(cross_device_ops, tf.distribute.CrossDeviceOps):
        return
    if inspect.isclass(cross_device_ops):
        raise TypeError(
            "Argument `cross_device_ops` must be an instance, not a class; "
            f"received the class `{cross_device_ops.__name__}`. Write `{cross_device_ops.__name__}()`."
        )
    raise TypeError(
        "Argument `cross_device_ops` must be an instance of tf.distribute.CrossDeviceOps; "
        f"received {cross_device_ops!r}."
    )


class MirroredExtended(SynchronousExtended, compat.MirroredExtended):
    """Extended object of `MirroredStrategy`."""

    _communication_options: compat.CommunicationOptions

    def __init__(self, container_strategy, devices, cross_device_ops):
        devices = local_devices.checked(devices)
        self._own_sum = RingAllReduce(None, num_local=len(devices))
        self._chosen_ops = cross_device_ops
        on_hosts = all("GPU" not in device.upper() for device in devices)
        if cross_device_ops is None and on_hosts:
            cross_device_ops = self._own_sum
        super().__init__(container_strategy, devices=devices, cross_device_ops=cross_device_ops)
        self._sums_itself = self._cross_device_ops is self._own_sum
        if len(devices) > 1 and isinstance(self._cross_device_ops, compat.TensorFlowCollectives):
            options = self._communication_options
            self.bytes_per_device_pack = pack_bytes(options)
            self.backend = describe_collectives(options, devices)
        elif len(devices) > 1 and not self._sums_itself:
            self.backend = type(self._cross_device_ops).__name__

    def sum_over_replicas(self, per_replica, name="sum", counts_step=False):
        """See `SynchronousExtended.sum_over_replicas`."""
        del name, counts_step
        if self._sums_itself or len(self.worker_devices) == 1:
            return [
                local_devices.copies(total, self.worker_devices)
                for total in self._own_sum.sum_over_replicas(per_replica)
            ]
        return device_sums.sum_on_devices(
            self._cross_device_ops,
            self._communication_options.merge(compat.CommunicationOptions(self.bytes_per_device_pack)),
            per_replica,
            self.worker_devices,
            self._own_sum,
        )

    def gather_replicas(self, per_replica):
        """Concatenates outputs of all replicas in the order of the replicas, for each value."""
        return [
            tf.concat(values, axis=0) if values[0].shape.rank else tf.stack(values) for values in per_replica
        ]


def describe_collectives(options: compat.CommunicationOptions, devices: Sequence[str]) -> str:
    """Names the implementation that TensorFlow's collectives use with these options and devices."""
    is_nccl = options.implementation == tf.distribute.experimental.CommunicationImplementation.NCCL
    return (
        f"TensorFlow collectives ({'NCCL' if is_nccl and local_devices.num_gpus_among(devices) else 'ring'})"
    )


class MirroredStrategy(SynchronousStrategy, tf.distribute.MirroredStrategy):
    """Synchronous training on the devices of one host; a drop-in for `tf.distribute.MirroredStrategy`.

    Runs on: a single process. Keras `fit`, `evaluate`, `predict` and `train_on_batch` match single-device results,
    including partial batches, multiple losses, clipping, loss scaling, accumulation, metrics, batch normalization and
    repeated embedding IDs.

    Args:
        devices: Device names, or objects of `tf.config.LogicalDevice`; all GPUs by default, else all (logical) CPUs.
        cross_device_ops: Instance of `tf.distribute.CrossDeviceOps` that sums gradients. By default NCCL on
            GPUs, and a sum in the fixed order of the replicas on CPUs.
        match_single_device: Whether `BatchNormalization` uses the statistics of the global batch, text is padded to
            its longest example, and the gradients of repeated embedding IDs stay separate, as on one device. False
            communicates less, but changes the results. It also turns off the checks of the functions that
            `strategy.run` receives, which then mean what they do in `tf.distribute`.

    Raises:
        TypeError: `cross_device_ops` is not a CrossDeviceOps instance.
        ValueError: A device does not exist or is listed twice.
        RuntimeError: `devices` is not given and a visible GPU cannot be used.

    Example:
        >>> strategy = MirroredStrategy(["CPU:0"])
        >>> strategy.num_replicas_in_sync
        1

    References:
        Goyal et al., "Accurate, Large Minibatch SGD", 2017 (the weighting of per-worker losses).
    """

    def __init__(self, devices=None, cross_device_ops=None, *, match_single_device: bool = True):
        check_cross_device_ops(cross_device_ops)
        compat.check_versions()
        self.train_keras_models()
        let_memory_grow()
        self._collective_key_base = next_collective_key_base()
        tf.distribute.Strategy.__init__(self, MirroredExtended(self, devices, cross_device_ops))
        self.extended.match_single_device = bool(match_single_device)
        if not devices:
            local_devices.require_all_gpus(self.extended.worker_devices)
        self.extended.log_placement()
        self.tell_that_it_was_made("worker:0", {"worker": 1}, num_replicas=self.num_replicas_in_sync)
