"""One worker that trains the sleeping model at default settings: `python -m benchmarks.hosts.keras_task`."""

from __future__ import annotations

import os
import sys
import time
from typing import Any

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from benchmarks.hosts.model import BACKWARD_SECONDS, DEPTH, FORWARD_SECONDS, ROWS, SAVE_STEPS, WIDTH
from benchmarks.scaling.workloads import Pacer
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState


def _delayed(x: tf.Tensor, seconds: float) -> tf.Tensor:
    def sleep(values: np.ndarray) -> np.ndarray:
        time.sleep(seconds)
        return values.copy()

    return tf.ensure_shape(tf.numpy_function(sleep, [x], x.dtype, stateful=False), x.shape)


class Wait(keras.Layer):
    """An identity that sleeps in both passes."""

    def compute_output_shape(self, shape: Any) -> Any:
        """Returns the shape of the input."""
        return shape

    def call(self, x: tf.Tensor) -> tf.Tensor:
        """Returns the input."""
        return tf.custom_gradient(
            lambda x: (_delayed(x, FORWARD_SECONDS), lambda gradient: _delayed(gradient, BACKWARD_SECONDS))
        )(x)


def _checkpoints(model: keras.Model, folder: str, *, keeps_copy: bool) -> keras.callbacks.Callback:
    """Returns a callback that saves to a directory which no other worker sees."""
    state = TrainingState(model, allow_missing=["input", "callbacks/*"])
    directory = os.path.join(folder, str(tfdist_ext.cluster.resolve().task))
    manager = TrainingCheckpointManager(state, directory, save=EverySteps(SAVE_STEPS))
    manager.second_copy.is_possible = keeps_copy
    return manager.keras_callback()


def main(folder: str = "", layout: str = "replicated", copy: str = "") -> None:
    """Trains until the benchmark ends this process. With a folder, it uses Adam and saves checkpoints."""
    keras.utils.set_random_seed(1)
    strategy, pacer = tfdist_ext.MultiWorkerMirroredStrategy(shard_optimizer=layout == "sharded"), Pacer()
    with strategy.scope():
        layers = [layer for _ in range(DEPTH) for layer in (keras.layers.Dense(WIDTH), Wait())]
        # Python code in a gradient cannot be analyzed, so without a declaration one worker would compute the batch.
        model = tfdist_ext.batch.reduction("mean")(keras.Sequential([keras.Input((WIDTH,)), *layers]))
        model.compile("adam" if folder else "sgd", "mse", jit_compile=False)
    x = np.random.default_rng(0).random((ROWS * strategy.num_replicas_in_sync, WIDTH), np.float32)
    data = tf.data.Dataset.from_tensor_slices((x, x)).repeat().batch(len(x))
    callback = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: pacer.step_ended())
    saving = [_checkpoints(model, folder, keeps_copy=copy == "copy")] if folder else []
    model.fit(data, steps_per_epoch=10**6, verbose=0, shuffle=False, callbacks=[callback, *saving])


if __name__ == "__main__":
    main(*sys.argv[1:])
