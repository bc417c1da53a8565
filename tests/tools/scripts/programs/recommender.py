"""A recommender for one process, with a table of Keras and one of keras-rs."""

import json
import os
import signal

import keras
import keras_rs
import numpy as np

ROWS = 40_000
random = np.random.default_rng(0)
x = {"user": random.integers(20, size=60) * 1999, "items": random.integers(30, size=(60, 3)) * 1301}
y = random.normal(size=(60, 1))


def build():
    table = keras_rs.layers.TableConfig("item_table", ROWS, 8, keras.initializers.GlorotNormal(seed=3))
    feature = keras_rs.layers.FeatureConfig("items", table, (16, 3), (16, 8))
    inputs = {name: keras.Input(ids.shape[1:], dtype="int64", name=name) for name, ids in x.items()}
    items = keras_rs.layers.DistributedEmbedding({"items": feature}, name="features")(
        {"items": inputs["items"]}
    )
    user = keras.layers.Embedding(ROWS, 8, name="users")(inputs["user"])
    return keras.Model(inputs, keras.layers.Dense(1, name="score")(keras.ops.tanh(user + items["items"])))


def main():
    def power_cut(batch, logs):
        task = json.loads(os.environ.get("TF_CONFIG", "{}")).get("task", {})
        if os.environ.get("KILL_AT") == f"{task.get('index')}/{int(model.optimizer.iterations)}":
            os.kill(os.getpid(), signal.SIGKILL)

    keras.utils.set_random_seed(7)
    model = build()
    model.compile(keras.optimizers.get(os.environ.get("OPTIMIZER", "adagrad")), "mse")
    callbacks = [
        keras.callbacks.LambdaCallback(on_train_batch_end=power_cut),
        keras.callbacks.ModelCheckpoint("latest.weights.h5", save_weights_only=True),
    ]
    model.fit(x, y, batch_size=16, epochs=3, callbacks=callbacks, verbose=0)
    model.save("model.keras")
    model.export("exported", verbose=False)
    np.savez(
        "results.npz", model.predict(x, verbose=0), *keras.saving.load_model("model.keras").get_weights()
    )
    print("Storage:", *{type(weight.value).__name__ for weight in model.weights if weight.shape[0] == ROWS})


if __name__ == "__main__":
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    main()
