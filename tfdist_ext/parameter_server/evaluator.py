"""Selects the device of an evaluator, which runs Keras' own loops."""

from __future__ import annotations

import functools
from collections.abc import Callable

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.cluster import ClusterSpecification, environment, idle_gpus
from tfdist_ext.parameter_server.program.worker_device import GPU, HOST
from tfdist_ext.sharding.ids import StrictIds


class _GpuExtended(compat.OneDeviceExtended):
    """One GPU, on which `jit_compile="auto"` acts as in plain Keras."""

    @property
    def parameter_devices(self) -> tuple[str, ...]:
        """The host keeps large tables, which it serves from disk, and the GPU all other variables."""
        return (HOST, *super().parameter_devices)


def extended_for(strategy: tf.distribute.Strategy, cluster: ClusterSpecification) -> compat.OneDeviceExtended:
    """Returns the extended object for the evaluator's GPU, or without one, for its CPU."""
    usage = idle_gpus.keep_needed_gpu(cluster, computes=True)
    if not usage["used"]:
        return compat.OneDeviceExtended(strategy, HOST)
    if not environment.forbids_memory_growth():
        environment.set_variable(environment.GPU_GROWTH, "true")
    if len(usage["used"]) == 1 < len(usage["offered"]):
        logging.warning(
            "%s computes on one of its %d GPUs. Select it with CUDA_VISIBLE_DEVICES.",
            *(cluster.task, len(usage["offered"])),
        )
    _install()
    return _GpuExtended(strategy, GPU)


@functools.cache
def _install() -> None:
    compat.replace(compat.TensorFlowTrainer, "_resolve_auto_jit_compile", _as_without_strategy, layer=1)


def _as_without_strategy(original: Callable[[keras.Model], bool]) -> Callable[[keras.Model], bool]:
    def resolve(self: keras.Model) -> bool:
        if not isinstance(self.distribute_strategy.extended, _GpuExtended):
            return original(self)
        may_read_disk = any(isinstance(layer, StrictIds) for layer in compat.layers_of(self))
        return compat.supports_xla(self) and not may_read_disk

    return resolve
