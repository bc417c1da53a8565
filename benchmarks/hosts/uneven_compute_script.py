"""Trains a real model for `benchmarks.hosts.uneven`, under `tfdist-ext train`. Arguments: the steps and its name."""

from __future__ import annotations

import json
import statistics
import sys
import time
from typing import Any

import keras
import numpy as np

import tfdist_ext
from benchmarks.scaling.workloads import PREFIX

BATCH_SIZE, _CLASSES, _TOKENS, _LENGTH, _WIDTH = 128, 10, 1000, 32, 96


def convolutional() -> tuple[keras.Model, np.ndarray]:
    """Returns a network with batch normalization, and a batch."""
    x = inputs = keras.Input((32, 32, 3))
    for filters in (32, 64, 128):
        x = keras.layers.Conv2D(filters, 3, padding="same", activation="relu")(x)
        x = keras.layers.Conv2D(filters, 3, strides=2, padding="same")(x)
        x = keras.layers.ReLU()(keras.layers.BatchNormalization()(x))
    model = keras.Model(inputs, keras.layers.Dense(_CLASSES)(keras.layers.GlobalAveragePooling2D()(x)))
    return model, np.random.default_rng(0).random((BATCH_SIZE, 32, 32, 3), "float32")


def transformer() -> tuple[keras.Model, np.ndarray]:
    """Returns an encoder, and a batch."""
    inputs = keras.Input((_LENGTH,), dtype="int32")
    x = keras.layers.Embedding(_TOKENS, _WIDTH)(inputs)
    for _ in range(3):
        x = keras.layers.LayerNormalization()(x + keras.layers.MultiHeadAttention(4, _WIDTH // 4)(x, x))
        hidden = keras.layers.Dense(4 * _WIDTH, "gelu")(x)
        x = keras.layers.LayerNormalization()(x + keras.layers.Dense(_WIDTH)(hidden))
    model = keras.Model(inputs, keras.layers.Dense(_CLASSES)(keras.layers.GlobalAveragePooling1D()(x)))
    return model, np.random.default_rng(0).integers(0, _TOKENS, (BATCH_SIZE, _LENGTH), "int32")


def main(name: str, steps: int) -> None:
    """Reports the mean step of the last third, the time after the first step, and how often the shares changed."""
    model, batch = {"convolutional": convolutional, "transformer": transformer}[name]()
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile("adam", loss, jit_compile=name == "transformer")
    ticks: list[float] = []
    changes: list[Any] = []
    tfdist_ext.events.subscribe(
        lambda event, fields: changes.append(fields) if event == "shares_changed" else None
    )
    callback = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda *_, **__: ticks.append(time.perf_counter())
    )
    x = np.concatenate([batch] * steps)
    model.fit(x, np.arange(len(x)) % _CLASSES, BATCH_SIZE, verbose=0, callbacks=[callback])
    result = {
        "seconds": statistics.fmean(np.diff(ticks[-steps // 3 :])),
        "total": ticks[-1] - ticks[0],
        "changes": len(changes),
    }
    print(PREFIX + json.dumps(result), flush=True)


if __name__ == "__main__":
    main(sys.argv[2], int(sys.argv[1]))
