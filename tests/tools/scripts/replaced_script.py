"""An ordinary script that waits at some steps until a test lets it go on: `replaced_script.py FEATURE...`."""

import contextlib
import json
import os
import sys
import time

import keras
import numpy as np
import tensorflow as tf

features = set(sys.argv[1:])
keras.config.set_floatx("float64")
keras.config.set_dtype_policy("float64")
print("START", flush=True)
while os.path.exists("../gates/start"):
    time.sleep(0.02)
os.makedirs("out", exist_ok=True)
if "prepares" in features:
    with open("out/notes.txt", "w") as notes:
        notes.write("prepared")
if "communicates" in features:
    with getattr(tf.distribute.get_strategy(), "leader_first", contextlib.nullcontext)():
        pass

x = np.random.normal(size=(20 * 12 - 5 * ("partial" in features), 4))
y = np.tanh(x).sum(axis=1)
first = [keras.layers.Normalization()] if "adapts" in features else []
for layer in first:
    layer.adapt(x)


class Scaled(keras.layers.Layer):
    factor = 1.0

    def call(self, inputs):
        return inputs * self.factor


hidden = [keras.layers.Dense(8, "tanh"), keras.layers.Dropout(0.25)]
hidden += [keras.layers.BatchNormalization()] * ("statistics" in features)
hidden += [Scaled()] * bool({"custom", "edits", "recompiles"} & features)
model = keras.Sequential([keras.Input((4,)), *first, *hidden, keras.layers.Dense(1)])
model.compile(keras.optimizers.Adam(0.01), "mse", jit_compile="compiled" in features)
events = []


class Recorder(keras.callbacks.Callback):
    num_steps = 0

    def on_train_begin(self, logs=None):
        events.append("begin")
        if "edits" in features:
            Scaled.factor = 0.5

    def on_epoch_begin(self, epoch, logs=None):
        if "recompiles" in features and epoch == 1:
            Scaled.factor = 0.5
            self.model.make_train_function(force=True)
            self.model.make_test_function(force=True)

    def on_train_batch_begin(self, batch, logs=None):
        self.wait(f"before-{self.num_steps + 1}")

    def on_train_batch_end(self, batch, logs=None):
        self.num_steps += 1
        events.append(self.num_steps)
        print("STEP", self.num_steps, flush=True)
        self.wait(f"after-{self.num_steps}")

    def on_epoch_end(self, epoch, logs=None):
        with open("out/epochs.txt", "a") as file:
            file.write(f"{epoch}\n")

    def wait(self, place):
        if os.path.exists(f"../gates/{place}"):
            print("WAITING", place, flush=True)
            while os.path.exists(f"../gates/{place}"):
                time.sleep(0.02)


data = {"x": x, "y": y, "batch_size": 12, "validation_data": (x[:30], y[:30])}
if "dataset" in features:
    examples = tf.data.Dataset.from_tensor_slices((x, y)).shuffle(64).map(lambda a, b: (tf.sin(a), b))
    if "augments" in features:
        examples = examples.map(lambda a, b: (a + tf.random.normal([4], dtype=a.dtype) / 10, b))
    if "unknown length" in features:
        examples = examples.filter(lambda a, b: b < 100)
    data = {"x": examples.batch(12), "validation_data": examples.take(30).batch(10), "shuffle": False}
callbacks = [
    Recorder(),
    keras.callbacks.CSVLogger("out/log.csv"),
    keras.callbacks.ModelCheckpoint("out/best.keras", save_best_only=True),
    keras.callbacks.LearningRateScheduler(lambda epoch, rate: rate * 0.5),
]
history = model.fit(**data, epochs=3, verbose=0, callbacks=callbacks).history
results = {"history": history, "events": events, "loss": model.evaluate(x, y, verbose=0)}
results["later"] = model.fit(x, y, batch_size=60, verbose=0).history
results["weights"] = [weight.tolist() for weight in model.get_weights()]
with open("out/results.jsonl", "a") as file:
    file.write(json.dumps(results) + "\n")
