"""The Keras program that each process of `tfdist-ext demo` runs.

It first trains a few steps in float64, ending with a partial batch, for the equality check. The timed training in
float32 follows. Only the chief writes results. `examples/digits` is a shorter template for new programs.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import pathlib
import statistics
import sys
from collections.abc import Mapping, Sequence

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.cluster.discovery.resolver import resolve
from tfdist_ext._src.data import digits_file
from tfdist_ext._src.synchronous.multi_worker import MultiWorkerMirroredStrategy
from tfdist_ext._src.tools.diagnostics.callback import RunRecorder
from tfdist_ext._src.tools.launch.checks.machine import pin_to_core
from tfdist_ext._src.tools.launch.demo.step_times import StepTimes

BATCH_SIZE = 32
STEPS_AN_EPOCH = 45  # 44 batches of 32 rows and one of 29.
COMPARED_STEPS = 5
SEED = 20


def _batches(split: str) -> tf.data.Dataset:
    # Not `load_digits`: TensorFlow Datasets prints progress bars when it prepares its files.
    images, labels = digits_file.read_digits()
    rows = digits_file.rows_of_split(labels, split)
    pixels = images[rows].astype(np.float32) / digits_file.MAX_PIXEL
    dataset = tf.data.Dataset.from_tensor_slices((pixels, labels[rows]))
    options = tf.data.Options()
    # The autotuning thread can delay the end of an epoch by seconds, which would distort both timings.
    options.autotune.enabled = False
    return dataset.shuffle(len(rows), seed=SEED).batch(BATCH_SIZE).with_options(options)


def _progress(epochs: int) -> keras.callbacks.Callback:
    """Returns a callback that prints the loss at most three times."""

    def show(epoch: int, logs: Mapping[str, float]) -> None:
        if epoch + 1 in (epochs // 3, 2 * epochs // 3, epochs):
            sys.stdout.write(f"Epoch {epoch + 1}/{epochs}: loss {logs['loss']:.4f}\n")

    return keras.callbacks.LambdaCallback(on_epoch_end=show)


def make_model(num_steps: int) -> keras.Model:
    """Builds and compiles a small convolutional network, from the same initial weights each time."""
    keras.utils.set_random_seed(SEED)
    layers = keras.layers
    model = keras.Sequential(
        [
            keras.Input((8, 8, 1)),
            # At 8 x 8 pixels, a step has too little computation to be worth distributing.
            layers.UpSampling2D(),
            # Smooth layers: ReLU and max pooling amplify rounding errors until the float32 runs drift apart.
            layers.Conv2D(64, 5, padding="same", activation="tanh"),
            layers.Conv2D(64, 3, padding="same", activation="tanh"),
            layers.AveragePooling2D(4),
            layers.Flatten(),
            layers.Dense(64, activation="tanh"),
            layers.Dense(10),
        ]
    )
    rate = keras.optimizers.schedules.CosineDecay(0.1, num_steps)
    model.compile(
        optimizer=keras.optimizers.SGD(rate, momentum=0.9, nesterov=True),
        loss=keras.losses.SparseCategoricalCrossentropy(from_logits=True),
        metrics=["accuracy"],
    )
    return model


def compared_weights(scope: contextlib.AbstractContextManager) -> list[np.ndarray]:
    """Trains a few steps in float64 and returns the weights."""
    keras.config.set_floatx("float64")
    with scope:
        model = make_model(COMPARED_STEPS)
    batches = _batches("train")
    model.fit(batches.skip(STEPS_AN_EPOCH - COMPARED_STEPS), shuffle=False, verbose=0)
    keras.config.set_floatx("float32")
    keras.backend.clear_session()
    return model.get_weights()


def train(
    scope: contextlib.AbstractContextManager,
    epochs: int,
    verbose: int,
    callbacks: Sequence[keras.callbacks.Callback] = (),
) -> tuple[list[np.ndarray], dict[str, float]]:
    """Trains in float32, and returns the weights and the numbers of the report."""
    with scope:
        model = make_model(epochs * STEPS_AN_EPOCH)
    times = StepTimes()
    batches = _batches("train")
    # The data set shuffles already.
    history = model.fit(batches, epochs=epochs, shuffle=False, verbose=verbose, callbacks=[times, *callbacks])
    _, accuracy = model.evaluate(_batches("test"), verbose=0)
    return model.get_weights(), {
        "steps": int(model.optimizer.iterations.numpy()),
        "median_step_seconds": statistics.median(times.seconds),
        "timed_examples": epochs * digits_file.NUM_IMAGES["train"] - BATCH_SIZE,
        "timed_seconds": times.total_seconds,
        "final_loss": float(history.history["loss"][-1]),
        "test_accuracy": float(accuracy),
    }


def main() -> None:
    """Runs as a worker if TF_CONFIG is set, and as plain Keras otherwise."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=pathlib.Path, required=True, help="output path without a suffix")
    parser.add_argument("--epochs", type=int, required=True)
    parser.add_argument("--report", help="directory for the records of the timed training")
    arguments = parser.parse_args()
    cluster = resolve()
    # Before TensorFlow starts its threads. Thread counts alone would let one process use several cores.
    pin_to_core(cluster.task.index if cluster.task else 0)
    strategy = MultiWorkerMirroredStrategy() if cluster.members else None

    def scope():
        return strategy.scope() if strategy else contextlib.nullcontext()

    float64 = compared_weights(scope())
    callbacks = [_progress(arguments.epochs)] if cluster.is_chief else []
    if arguments.report:
        callbacks.append(RunRecorder(arguments.report, tensorboard=False))
    float32, numbers = train(scope(), arguments.epochs, verbose=0, callbacks=callbacks)
    if cluster.is_chief:
        weights = {f"float32/{index}": array for index, array in enumerate(float32)}
        weights |= {f"float64/{index}": array for index, array in enumerate(float64)}
        np.savez(arguments.out.with_suffix(".npz"), allow_pickle=False, **weights)
        arguments.out.with_suffix(".json").write_text(json.dumps(numbers))


if __name__ == "__main__":
    main()
