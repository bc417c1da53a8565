"""The training program that every task of `benchmarks.timing_accuracy` runs."""

from __future__ import annotations

import sys

import keras
import tensorflow as tf

import tfdist_ext
from benchmarks.parameter_server_delays import sleeping
from benchmarks.timing_accuracy import DELAY_SECONDS, FACTOR


def delayed(tensor: tf.Tensor, seconds: tf.Tensor | float) -> tf.Tensor:
    """Returns `tensor` a given time after it is available."""
    with tf.control_dependencies([tensor]):
        done, _ = sleeping(tf.constant(0), None, [tf.cast(1e6 * seconds, tf.int64)])
    with tf.control_dependencies([done]):
        return tf.identity(tensor)


class DelayedDense(keras.layers.Dense):
    """A dense layer that sleeps for as many seconds as its largest input, up to the longest injected delay."""

    def call(self, inputs: tf.Tensor) -> tf.Tensor:
        """See `keras.layers.Layer`."""
        return delayed(
            super().call(inputs), tf.clip_by_value(tf.reduce_max(inputs), 0.0, FACTOR * DELAY_SECONDS)
        )


class DelayedSGD(keras.optimizers.SGD):
    """An optimizer that sleeps before it updates a variable."""

    def update_step(self, gradient: tf.Tensor, variable: tf.Variable, learning_rate: tf.Tensor) -> None:
        """See `keras.optimizers.Optimizer`."""
        super().update_step(delayed(gradient, DELAY_SECONDS), variable, learning_rate)


def train(name: str, case: str, num_steps: int, directory: str) -> None:
    """Trains `num_steps` batches on each worker and records the run in `directory`."""
    strategy: tf.distribute.Strategy
    if name == "multi_worker":
        strategy = tfdist_ext.MultiWorkerMirroredStrategy(insecure=True)
    else:
        policies = {
            "asynchronous": tfdist_ext.Asynchronous(),
            "bounded": tfdist_ext.BoundedStaleness(4, late="wait"),
            "synchronous": tfdist_ext.Synchronous(),
        }
        strategy = tfdist_ext.ParameterServerStrategy(update_policy=policies[name])
    # A kernel of 1 MB makes the bandwidth decide the step time.
    width = 512 if case == "network" else 2
    num_delays = {"even": (1.0, 1.0), "compute": (1.0, FACTOR)}.get(case, (0.0, 0.0))

    def batches(count: int) -> tf.distribute.DistributedDataset:
        def of_worker(context: tf.distribute.InputContext) -> tf.data.Dataset:
            rows = tf.fill([8, width], DELAY_SECONDS * num_delays[context.input_pipeline_id])
            return tf.data.Dataset.from_tensors((rows, rows)).repeat(count)

        return strategy.distribute_datasets_from_function(of_worker)

    with strategy.scope():
        model = keras.Sequential([keras.Input((width,)), DelayedDense(width, use_bias=False)])
        model.compile(DelayedSGD() if case == "apply" else "sgd", "mse")
    model.fit(batches(2), verbose=0)  # Keeps tracing out of the recorded run.
    recorder = tfdist_ext.diagnostics.RunRecorder(directory, tensorboard=False)
    model.fit(batches(num_steps), verbose=0, callbacks=[recorder])


if __name__ == "__main__":
    train(sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4])
