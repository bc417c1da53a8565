"""Trains a transformer that exceeds the memory limit of one device on two, and resumes from its checkpoints.

python -m examples.placement.main --directory run
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence

import keras
import numpy as np
import tensorflow as tf
from keras import layers

from tfdist_ext import checkpoint, placement

NUM_TOKENS, LENGTH, WIDTH, NUM_BLOCKS, NUM_CLASSES = 50_000, 8, 128, 2, 4


def create_model() -> keras.Model:
    """Returns an ordinary Keras model, which names no device."""
    tokens = keras.Input((LENGTH,), dtype="int32")
    x = layers.Embedding(NUM_TOKENS, WIDTH)(tokens)
    for _ in range(NUM_BLOCKS):
        x = layers.LayerNormalization()(x + layers.MultiHeadAttention(4, WIDTH // 4)(x, x))
        hidden = layers.Dropout(0.1)(layers.Dense(4 * WIDTH, "relu")(x))
        x = layers.LayerNormalization()(x + layers.Dense(WIDTH)(hidden))
    model = keras.Model(tokens, layers.Dense(NUM_CLASSES, "softmax")(layers.GlobalAveragePooling1D()(x)))
    model.compile("adam", "sparse_categorical_crossentropy", metrics=["accuracy"])
    return model


def load_data(num_examples: int, seed: int) -> tf.data.Dataset:
    """Returns synthetic sentences whose classes use different words."""
    random = np.random.default_rng(seed)
    labels = random.integers(NUM_CLASSES, size=num_examples)
    tokens = (random.zipf(1.5, (num_examples, LENGTH)) * NUM_CLASSES + labels[:, None]) % NUM_TOKENS
    return tf.data.Dataset.from_tensor_slices((tokens.astype("int32"), labels)).batch(16)


def two_devices() -> list[str]:
    """Returns two GPUs, or else two logical CPUs besides the host."""
    if len(tf.config.list_physical_devices("GPU")) >= 2:
        return ["GPU:0", "GPU:1"]
    cpu = tf.config.list_physical_devices("CPU")[0]
    tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 3)
    return ["CPU:1", "CPU:2"]


def main(argv: Sequence[str] | None = None) -> None:
    """Plans, trains and evaluates."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directory", required=True, help="for checkpoints")
    parser.add_argument("--memory-mib", type=float, default=8, help="the limit of each device")
    parser.add_argument("--epochs", type=int, default=2)
    arguments = parser.parse_args(argv)
    devices = two_devices()
    keras.utils.set_random_seed(0)
    dataset = load_data(320, seed=0)

    model = placement.place_model(create_model, next(iter(dataset)), devices, arguments.memory_mib * 2**20)
    print(placement.explain(model))

    state = checkpoint.TrainingState(model, dataset)
    manager = checkpoint.TrainingCheckpointManager(state, arguments.directory, save=checkpoint.EverySteps(20))
    model.fit(
        state.dataset, epochs=arguments.epochs, shuffle=False, verbose=2, callbacks=[manager.keras_callback()]
    )
    print(f"test accuracy: {model.evaluate(load_data(160, seed=1), verbose=0)[1]:.3f}")


if __name__ == "__main__":
    main()
