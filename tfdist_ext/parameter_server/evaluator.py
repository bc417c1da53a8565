"""Selects the device of an evaluator, which runs Keras' own loops."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.cluster import ClusterSpecification, environment, idle_gpus

_on_gpus: weakref.WeakSet[tf.distribute.Strategy] = weakref.WeakSet()


def take_device(strategy: tf.distribute.Strategy, cluster: ClusterSpecification) -> str:
    """Returns the evaluator's GPU, on which `jit_compile="auto"` acts as in plain Keras, or else its CPU."""
    usage = idle_gpus.keep_needed_gpu(cluster, computes=True)
    if not usage["used"]:
        return "/device:CPU:0"
    if not environment.forbids_memory_growth():
        environment.set_variable(environment.GPU_GROWTH, "true")
    if len(usage["used"]) == 1 < len(usage["offered"]):
        logging.warning(
            "%s computes on one of its %d GPUs. Select it with CUDA_VISIBLE_DEVICES.",
            *(cluster.task, len(usage["offered"])),
        )
    _install()
    _on_gpus.add(strategy)
    return "/device:GPU:0"


@functools.cache
def _install() -> None:
    compat.replace(compat.TensorFlowTrainer, "_resolve_auto_jit_compile", _as_without_strategy, layer=1)


def _as_without_strategy(original: Callable[[keras.Model], bool]) -> Callable[[keras.Model], bool]:
    def resolve(self: keras.Model) -> bool:
        if self.distribute_strategy in _on_gpus:
            return compat.supports_xla(self)
        return original(self)

    return resolve
