"""Measures the updates per second of a parameter server job.

Run it with and without the flag:

    tfdist-ext run --chief --workers 2 --ps 1 --protect-traffic -- python -m benchmarks.protected_traffic
"""

import itertools
import statistics
import sys
import time

import keras
import tensorflow as tf

import tfdist_ext

_STEPS = 200
_ROUNDS = 3


def main() -> None:
    """Trains one square dense layer of each size, and prints the median rate after a warm-up round."""
    strategy = tfdist_ext.ParameterServerStrategy()
    for width in (64, 1024):
        with strategy.scope():
            model = keras.Sequential([keras.Input((width,)), keras.layers.Dense(width, use_bias=False)])
            model.compile("sgd", "mse")
        data = tf.data.Dataset.from_tensors((tf.ones((32, width)), tf.ones((32, width)))).repeat(_STEPS)
        ends: list[float] = []
        clock = keras.callbacks.LambdaCallback(
            on_epoch_end=lambda *_, ends=ends: ends.append(time.monotonic())
        )
        model.fit(data, epochs=_ROUNDS + 1, verbose=0, shuffle=False, callbacks=[clock])
        rates = sorted(_STEPS / (end - start) for start, end in itertools.pairwise(ends))
        sys.stdout.write(
            f"{4 * width**2 // 1024} KiB: {statistics.median(rates):.0f} updates/s "
            f"({rates[0]:.0f} to {rates[-1]:.0f})\n"
        )


if __name__ == "__main__":
    main()
