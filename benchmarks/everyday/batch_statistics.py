"""Times the step of a CNN with eight `BatchNormalization` layers, with per-replica and with global statistics.

    tfdist-ext run --workers 2 -- python -m benchmarks.everyday.batch_statistics

The models take turns, one epoch at a time. The table has the median step of each.
"""

from __future__ import annotations

import argparse
import time

import keras
import numpy as np
from keras import layers

import tfdist_ext

_BATCH_SIZE, _NUM_STEPS, _LIMIT = 64, 10, 1.15
_FILTERS_AND_STRIDES = ((16, 1), (16, 1), (32, 2), (32, 1), (64, 2), (64, 1), (64, 1), (64, 1))


def build(match_single_device: bool = False, synchronized: bool = False) -> keras.Model:
    """Returns a classifier of 32x32 images, under a strategy of its own."""
    with tfdist_ext.MultiWorkerMirroredStrategy(match_single_device=match_single_device).scope():
        body = [keras.Input((32, 32, 3))]
        for filters, stride in _FILTERS_AND_STRIDES:
            normalization = layers.BatchNormalization(synchronized=synchronized)
            body += [layers.Conv2D(filters, 3, stride, "same"), normalization, layers.ReLU()]
        model = keras.Sequential([*body, layers.GlobalAveragePooling2D(), layers.Dense(10, "softmax")])
        model.compile("adam", "sparse_categorical_crossentropy", metrics=["accuracy"])
    return model


def step_seconds(model: keras.Model) -> list[float]:
    """Trains for an epoch, and returns the duration of each step but the first."""
    random, ticks = np.random.default_rng(0), []
    x = random.random((_BATCH_SIZE * _NUM_STEPS, 32, 32, 3), np.float32)
    timer = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda *_, **__: ticks.append(time.perf_counter())
    )
    model.fit(x, random.integers(10, size=len(x)), _BATCH_SIZE, verbose=0, callbacks=[timer])
    return list(np.diff(ticks))


def main() -> None:
    """Prints the table on the leader."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=6)
    num_rounds = parser.parse_args().rounds
    models = {
        "per replica": build(),
        "`match_single_device=True`": build(match_single_device=True),
        "`synchronized=True`": build(synchronized=True),
    }
    strategy = models["per replica"].distribute_strategy
    if strategy.num_replicas_in_sync == 1:
        parser.error("start this benchmark with `tfdist-ext run --workers 2`")
    medians = np.median([list(map(step_seconds, models.values())) for _ in range(num_rounds)], (0, 2))
    if strategy.is_leader:
        print(f"| statistics | step | ratio (limit {_LIMIT}) |\n|---|---|---|")
        for name, seconds in zip(models, medians, strict=True):
            print(f"| {name} | {seconds * 1e3:.1f} ms | {seconds / medians[0]:.2f} |")


if __name__ == "__main__":
    main()
