"""Measures what the step check adds to the start-up of custom models: `python -m benchmarks.step_check`."""

from __future__ import annotations

import os
import subprocess
import sys
import time

import keras
import numpy as np
import tensorflow as tf
from absl import logging

import tfdist_ext
from tfdist_ext._src.cluster.environment import STEP_CHECK

# The number of attention blocks and of dense layers of each model.
MODELS = {"perceptron": (0, 4), "transformer": (4, 1)}


class Model(keras.Model):
    """A subclassed model, which is analyzed and checked."""

    def __init__(self, num_blocks: int, num_dense: int):
        super().__init__()
        self.attentions = [keras.layers.MultiHeadAttention(4, 16, dropout=0.1) for _ in range(num_blocks)]
        self.norms = [keras.layers.LayerNormalization() for _ in range(num_blocks)]
        self.head = keras.Sequential([keras.layers.Dense(64, "gelu") for _ in range(num_dense)])

    def call(self, x: tf.Tensor) -> tf.Tensor:
        """Returns outputs of the shape of the inputs."""
        for attention, norm in zip(self.attentions, self.norms, strict=True):
            x = norm(x + attention(x, x))
        return self.head(x)


def first_step_seconds(name: str) -> float:
    """Returns the CPU time of a `fit` of one step on two replicas, in a new process."""
    logging.set_verbosity(logging.INFO)
    cpu = tf.config.list_physical_devices("CPU")[0]
    tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 2)
    x = np.random.default_rng(0).normal(size=(16, 8, 64)).astype("float32")
    with tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"]).scope():
        model = Model(*MODELS[name])
        model.compile("adam", "mse")
    began = time.process_time()
    model.fit(tf.data.Dataset.from_tensor_slices((x, x)).batch(16), shuffle=False, verbose=0)
    return time.process_time() - began


def _measured(name: str, is_checked: bool) -> float:
    command = [sys.executable, "-m", "benchmarks.step_check", name]
    variables = os.environ | {STEP_CHECK: str(int(is_checked))}
    done = subprocess.run(command, env=variables, capture_output=True, check=True, text=True)
    if "is not checked" in done.stderr:
        raise RuntimeError(f"The check of {name} ended early:\n{done.stderr}")
    return float(done.stdout)


def main() -> None:
    """Prints the times with and without the check, and their ratio."""
    for name in MODELS:
        without, checked = _measured(name, False), _measured(name, True)
        print(
            f"{name}: {without:.1f} s without the check, {checked:.1f} s with it, ratio {checked / without:.2f}"
        )


if __name__ == "__main__":
    print(first_step_seconds(sys.argv[1])) if sys.argv[1:] else main()
