"""Logs when parts of a training step run, so that tests can order them against the recorded phases."""

import pathlib

import keras
import tensorflow as tf

# TensorFlow truncates timestamps to microseconds, and float64 rounds Unix times to a quarter of one.
_RESOLUTION_SECONDS = 2e-6


def stamped(tensor, path):
    """Returns `tensor` after appending the time at which it became available to a file."""
    with tf.control_dependencies([tensor]):
        now = tf.strings.as_string(tf.timestamp(), precision=6)
    with tf.control_dependencies([tf.print(now, output_stream=f"file://{path}")]):
        return tf.identity(tensor)


class Stamp(keras.layers.Layer):
    """An identity layer that logs the time of each forward pass to a file."""

    def __init__(self, path):
        super().__init__()
        self._log_path = path

    def call(self, inputs):
        return stamped(inputs, self._log_path)


def read(path):
    """Returns the logged times."""
    return [float(line) for line in pathlib.Path(path).read_text().split()]


def in_order(*times):
    """Returns whether the times are ascending, up to the resolution of the clock."""
    return all(a <= b + _RESOLUTION_SECONDS for a, b in zip(times, times[1:], strict=False))
