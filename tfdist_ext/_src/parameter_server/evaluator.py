"""Selects the device of an evaluator, which runs Keras' own loops."""

from __future__ import annotations

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host import idle_gpus
from tfdist_ext._src.cluster.specification import ClusterSpecification
from tfdist_ext._src.parameter_server.program.worker_device import GPU, HOST


class _GpuExtended(compat.OneDeviceExtended):
    """One GPU, and the host for large tables."""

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
    return _GpuExtended(strategy, GPU)
