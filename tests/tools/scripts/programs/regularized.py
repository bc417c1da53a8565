"""Trains with dropout, noise and batch normalization. Its last batch has one example, and it rejects zeros."""

import json
import os
import signal

import keras
import numpy as np
import tensorflow as tf
from keras import layers, ops

keras.config.set_floatx("float64")
keras.config.set_dtype_policy("float64")

size, color = keras.Input((3,)), keras.Input((1,), dtype="string")
colors = layers.StringLookup(vocabulary=["red", "blue"], num_oov_indices=0, output_mode="one_hot")(color)
x = layers.Concatenate()([layers.GaussianNoise(0.1)(ops.log(size)), ops.cast(colors, "float64")])
x = layers.Dropout(0.3)(layers.BatchNormalization()(layers.Dense(5, "tanh")(x)))
model = keras.Model([size, color], layers.Dense(1)(x))
model.compile(keras.optimizers.SGD(0.05, momentum=0.5), "mse")


def power_cut(batch, logs):
    if os.environ.get("KILL_AT") == str(int(model.optimizer.iterations)):
        os.kill(os.getpid(), signal.SIGKILL)


sizes, names = 1 + np.random.rand(41, 3), np.random.choice(["red", "blue"], (41, 1))
dataset = tf.data.Dataset.from_tensor_slices(((sizes, names), sizes[:, :1])).shuffle(41).batch(10)
cut = keras.callbacks.LambdaCallback(on_train_batch_end=power_cut)
history = model.fit(dataset, shuffle=False, epochs=4, callbacks=[cut], verbose=0).history
with open("results.jsonl", "a") as output:
    print(json.dumps({"weights": np.concatenate(model.get_weights(), None).tolist(), **history}), file=output)
