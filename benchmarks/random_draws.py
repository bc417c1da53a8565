"""Measures what exact random draws add to a transformer's step: `python -m benchmarks.random_draws`.

Two copies of a model take turns on two replicas. One draws its parts of one device's dropout masks, and the other has
an independent stream on each replica.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import time
from collections.abc import Callable
from unittest import mock

import keras
import numpy as np
import tensorflow as tf
from keras import layers

import tfdist_ext
from tfdist_ext._src.step.keras.draws.parts import PartDraws

BATCH_SIZE, LENGTH, WIDTH = 32, 64, 128


def transformer(num_blocks: int, length: int | None) -> keras.Model:
    """Returns an encoder with dropout on its attention scores and on both residual branches."""
    x = inputs = keras.Input((length, WIDTH))
    for _ in range(num_blocks):
        attended = layers.MultiHeadAttention(4, WIDTH // 4, dropout=0.1)(x, x)
        x = layers.LayerNormalization()(x + layers.Dropout(0.1)(attended))
        hidden = layers.Dense(WIDTH)(layers.Dense(4 * WIDTH, "relu")(x))
        x = layers.LayerNormalization()(x + layers.Dropout(0.1)(hidden))
    model = keras.Model(inputs, x)
    model.compile("adam", "mse")
    return model


def traced_step(strategy: tf.distribute.Strategy, model: keras.Model, is_exact: bool) -> Callable[[], float]:
    """Returns a function that runs one training step and returns its CPU time."""
    x = np.random.default_rng(0).normal(size=(BATCH_SIZE, LENGTH, WIDTH)).astype("float32")
    dataset = tf.data.Dataset.from_tensor_slices((x, x)).repeat()
    dataset = dataset.padded_batch(BATCH_SIZE, (list(model.input_shape[1:]),) * 2)
    batches = iter(strategy.experimental_distribute_dataset(dataset))

    def step() -> float:
        began = time.process_time()
        float(model.train_function(batches)["loss"])
        return time.process_time() - began

    independent = mock.patch.object(PartDraws, "intercepting", contextlib.nullcontext)
    with contextlib.nullcontext() if is_exact else independent:
        model.fit(dataset, steps_per_epoch=2, shuffle=False, verbose=0)
        step()
    return step


def main() -> None:
    """Prints the median times, and the median ratio of consecutive steps."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--blocks", type=int, default=2)
    parser.add_argument("--steps", type=int, default=60)
    options = parser.parse_args()
    cpu = tf.config.list_physical_devices("CPU")[0]
    tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 2)
    strategy = tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"])
    for title, length in (("static length", LENGTH), ("dynamic length", None)):
        with strategy.scope():
            models = {is_exact: transformer(options.blocks, length) for is_exact in (True, False)}
        steps = [traced_step(strategy, model, is_exact) for is_exact, model in models.items()]
        pairs = [[step() for step in steps] for _ in range(options.steps)]
        exact, independent = (1000 * statistics.median(times) for times in zip(*pairs, strict=True))
        ratio = statistics.median(a / b for a, b in pairs)
        print(f"{title}: exact {exact:.1f} CPU ms, independent {independent:.1f} CPU ms, ratio {ratio:.3f}")


if __name__ == "__main__":
    main()
