"""The Keras script that `benchmarks.hosts.uneven` runs with `tfdist-ext train`. It creates no strategy."""

from __future__ import annotations

import sys
from typing import Any

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from benchmarks.hosts.uneven_workload import BACKWARD_SECONDS, BATCH_SIZE, DEPTH, FORWARD_SECONDS, WIDTH, Host


class Work(keras.Layer):
    """An identity that sleeps in both passes."""

    def __init__(self, host: Host):
        super().__init__()
        self._compute = host.compute

    def compute_output_shape(self, shape: Any) -> Any:
        """Returns the shape of the input."""
        return shape

    def call(self, x: tf.Tensor) -> tf.Tensor:
        """Returns the input."""

        @tf.custom_gradient
        def both_passes(x: tf.Tensor) -> Any:
            return self._after(FORWARD_SECONDS, x), lambda gradient: self._after(BACKWARD_SECONDS, gradient)

        return both_passes(x)

    def _after(self, seconds: float, x: tf.Tensor) -> tf.Tensor:
        def sleep(num_examples: np.ndarray, _: np.ndarray) -> np.float32:
            self._compute(seconds, int(num_examples))
            return np.float32(0)

        # Stateless like a kernel, because stateful operations run in program order.
        zero = tf.numpy_function(sleep, [tf.shape(x)[0], tf.reduce_sum(x)], tf.float32, stateful=False)
        return x + tf.ensure_shape(zero, ())


def measure(host: Host) -> None:
    """Trains a new model, and reports its step and its loss."""
    keras.utils.set_random_seed(1)
    layers = [layer for _ in range(DEPTH) for layer in (keras.layers.Dense(WIDTH, "tanh"), Work(host))]
    # Without the declaration, the custom gradient makes one worker compute the whole batch.
    model = tfdist_ext.batch.reduction("mean")(keras.Sequential([keras.Input((WIDTH,)), *layers]))
    model.compile(keras.optimizers.SGD(0.05), "mse", jit_compile=False)
    x = np.random.default_rng(0).random((BATCH_SIZE * host.num_steps, WIDTH), "float32")
    counts = []

    def step_ended(batch: int, logs: Any) -> None:
        host.step_ended()
        counts.append(host.num_examples)

    callback = keras.callbacks.LambdaCallback(on_train_batch_end=step_ended)
    history = model.fit(x, x, BATCH_SIZE, shuffle=False, verbose=0, callbacks=[callback]).history
    if len(set(counts)) < len(counts):
        raise RuntimeError(f"Host {host.index} has computed nothing in some steps.")
    host.report(loss=history["loss"][-1])


if __name__ == "__main__":
    for condition in sys.argv[1:]:
        measure(Host(condition))
