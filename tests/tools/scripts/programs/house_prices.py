"""Predicts prices from a table: a script for one process, which knows nothing of tfdist_ext and sets no seed."""

import json
import os
import pathlib
import random
import shutil
import signal
import tarfile

import keras
import numpy as np
import tensorflow as tf

keras.config.set_floatx("float64")
keras.config.set_dtype_policy("float64")

# Download, unpack and clean up.
archive = pathlib.Path("source/houses.tar.gz").absolute()
if not archive.exists():
    archive.parent.mkdir()
    table = np.random.default_rng(0).normal(3, 2, size=(120, 5))
    np.savetxt("source/houses.csv", np.column_stack([table, np.sin(table).sum(axis=1)]), delimiter=",")
    with tarfile.open(archive, "w:gz") as file:
        file.add("source/houses.csv", "houses/houses.csv")
        file.add("source/houses.csv", "houses/unlabeled/houses.csv")
folder = pathlib.Path(keras.utils.get_file("houses.tar.gz", archive.as_uri(), extract=True)) / "houses"
shutil.rmtree(folder / "unlabeled")
table = np.loadtxt(folder / "houses.csv", delimiter=",")

table = table[np.random.permutation(len(table))]
x, y = table[:100, :5], table[:100, 5:]
held_out = list(range(100, 120))
random.shuffle(held_out)
x_test, y_test = table[held_out[:10], :5], table[held_out[:10], 5:]

scale = keras.layers.Normalization()
scale.adapt(tf.data.Dataset.from_tensor_slices(x).shuffle(100).batch(32))
base = keras.layers.Dense(8, "tanh", trainable=False)
model = keras.Sequential([keras.Input((5,)), scale, base, keras.layers.Dense(1)])


def power_cut(batch, logs):
    """Kills the process at the step that the test names."""
    step = int(model.optimizer.iterations) + (15 if base.trainable else 0)
    task = json.loads(os.environ.get("TF_CONFIG", "{}")).get("task", {})
    if os.environ.get("KILL_AT") == f"{task.get('type')}:{task.get('index')}/{step}":
        os.kill(os.getpid(), signal.SIGKILL)


cut = keras.callbacks.LambdaCallback(on_train_batch_end=power_cut)

# 3 epochs of 5 steps on arrays, and then 2 epochs of 7 steps on a dataset.
model.compile(keras.optimizers.Adam(0.05), "mse")
head = model.fit(x, y, batch_size=16, epochs=3, validation_split=0.2, callbacks=[cut], verbose=2)
model.save("head.keras")

base.trainable = True
model.compile(keras.optimizers.RMSprop(0.01), "mse", metrics=["mae"])
best = keras.callbacks.ModelCheckpoint("best.weights.h5", save_best_only=True, save_weights_only=True)
tuned = model.fit(
    tf.data.Dataset.from_tensor_slices((x, y)).shuffle(100).batch(16),
    validation_data=(x_test, y_test),
    initial_epoch=3,
    epochs=5,
    callbacks=[cut, best],
    shuffle=False,
    verbose=2,
)
model.load_weights("best.weights.h5")

reloaded = keras.models.load_model("head.keras")
house = x[[random.randrange(len(x))]]
results = {
    "weights": np.concatenate([weight.ravel() for weight in model.get_weights()]).tolist(),
    "losses": head.history["loss"] + head.history["val_loss"] + tuned.history["loss"] + tuned.history["mae"],
    "tests": [reloaded.evaluate(x_test, y_test, verbose=0), *model.evaluate(x_test, y_test, verbose=0)],
    "prediction": model.predict(house, verbose=0).ravel().tolist(),
    "next numbers": [random.random(), np.random.rand()],
}
with open(f"results-{os.getpid()}.jsonl" if "EACH_WORKER" in os.environ else "results.jsonl", "a") as output:
    print(json.dumps(results), file=output)
print("finished")
