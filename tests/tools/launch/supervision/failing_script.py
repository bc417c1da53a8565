"""A plain Keras script that fails at a place, on one task or on all: `failing_script.py PLACE TASK`."""

import json
import os
import signal
import sys
import warnings

import keras
import numpy as np
import tensorflow as tf

place, who = sys.argv[1:3]
task = "{type}:{index}".format(**json.loads(os.environ["TF_CONFIG"])["task"])


def fails_in(here):
    return place == here and who in (task, "all")


class Check(keras.layers.Layer):
    def compute_output_shape(self, shape):
        return shape

    def call(self, x):
        if fails_in("step"):
            tf.debugging.assert_less(tf.reduce_max(x), 40.0, message="the cause")
        return x


class Interfere(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        if batch == 3 and fails_in("kill"):
            os.kill(os.getpid(), signal.SIGKILL)
        if batch == 3 and fails_in("callback"):
            raise ValueError("the cause")
        if batch == 3 and fails_in("warning"):
            warnings.warn(f"only on {task}", stacklevel=1)


def examples():
    for index in range(64):
        if index == 40 and fails_in("input"):
            raise ValueError("the cause")
        yield np.full(4, index, "float32"), np.ones(1, "float32")


def main():
    warnings.warn("everywhere", stacklevel=1)
    model = keras.Sequential([keras.Input((4,)), Check(), keras.layers.Dense(1)])
    model.compile("adam", "mse")
    if fails_in("setup"):
        raise ValueError("the cause")
    if place == "input":
        data = tf.data.Dataset.from_generator(
            examples, output_signature=(tf.TensorSpec([4]), tf.TensorSpec([1]))
        )
    else:
        data = tf.data.Dataset.from_tensor_slices(tuple(map(np.stack, zip(*examples(), strict=True))))
    stop = keras.callbacks.EarlyStopping("loss", min_delta=1e9, patience=1, verbose=1)
    model.fit(data.batch(8), epochs=3, shuffle=False, callbacks=[Interfere(), stop])
    model.evaluate(data.batch(8))
    model.predict(data.batch(8))
    print("finished")


if __name__ == "__main__":
    main()
