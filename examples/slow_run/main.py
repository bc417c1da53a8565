"""A run that is slow for a reason you choose.

tfdist-ext run --workers 2 --report run -- python -m examples.slow_run.main --why straggler
"""

import argparse
import time

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext

ROWS, BATCH_SIZE, NUM_FEATURES = 4096, 64, 64


class Pause(keras.layers.Layer):
    """Hands on its input after a time, like a layer that has more to compute.

    Args:
        seconds: How long.
    """

    def __init__(self, seconds):
        super().__init__()
        self.seconds = seconds

    def call(self, inputs):
        """See `keras.layers.Layer`."""
        with tf.control_dependencies([inputs]):
            over = tf.numpy_function(lambda: time.sleep(self.seconds) or 0, [], tf.int64)
        with tf.control_dependencies([over]):
            return tf.identity(inputs)


def make_model(width, seconds):
    """Returns a compiled network.

    Args:
        width: Units of the hidden layer: what workers send each other grows with it.
        seconds: How long a step pauses.
    """
    inputs = keras.Input((NUM_FEATURES,))
    hidden = keras.layers.Dense(width, activation="relu")(inputs)
    model = keras.Model(inputs, Pause(seconds)(keras.layers.Dense(1)(hidden)))
    model.compile("sgd", "mse")
    return model


def make_data(seconds):
    """Returns random rows whose batches each take so many seconds to read."""
    x = np.random.default_rng(0).normal(size=(ROWS, NUM_FEATURES)).astype("float32")

    def batches():
        for start in range(0, ROWS, BATCH_SIZE):
            time.sleep(seconds)
            yield x[start : start + BATCH_SIZE], x[start : start + BATCH_SIZE, :1]

    signature = (tf.TensorSpec([None, NUM_FEATURES]), tf.TensorSpec([None, 1]))
    return tf.data.Dataset.from_generator(batches, output_signature=signature)


def main():
    """Trains two epochs."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--why", choices=["straggler", "input", "network", "nothing"], default="straggler")
    why = parser.parse_args().why
    strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    is_slow = why == "straggler" and strategy.extended.worker_index == 1
    with strategy.scope():
        model = make_model(width=32_000 if why == "network" else 64, seconds=0.06 if is_slow else 0.02)
    # tfdist_ext: the pause differs between workers on purpose.
    strategy.mark_per_worker(model.layers[-1])
    model.fit(make_data(0.06 if why == "input" else 0.0), epochs=2, verbose=0)


if __name__ == "__main__":
    main()
