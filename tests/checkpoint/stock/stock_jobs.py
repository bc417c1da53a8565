"""A job that uses only TensorFlow and Keras. `python stock_jobs.py DIR` saves it after two of four epochs."""

import sys

import keras
import numpy as np
import tensorflow as tf

STEPS = 6


def use_float64():
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")


def network(
    optimizer=lambda: keras.optimizers.Adam(0.05), table=keras.layers.Embedding, *, rows=48, extra=()
):
    layers = [table(rows, 4, name="table"), *(one() for one in extra), keras.layers.Dense(1, name="head")]
    model = keras.Sequential([keras.Input((), dtype="int64"), *layers])
    model.compile(optimizer(), "mse", metrics=["mae"])
    return model


def batches(size=8):
    ids = np.arange(8 * STEPS)  # Distinct, because stock Adam does not sum the gradients of a repeated ID.
    return tf.data.Dataset.from_tensor_slices((ids, np.sin(ids)[:, None])).shuffle(48, seed=3).batch(size)


def values(model):
    return np.concatenate([np.ravel(one.numpy()) for one in [*model.weights, *model.optimizer.variables]])


def save(directory, *root, **objects):
    return tf.train.CheckpointManager(tf.train.Checkpoint(*root, **objects), directory, 1, None, "run").save()


def train(directory, model, data, step=2 * STEPS, **arguments):
    """Trains four epochs, saves one step on the way, and returns the final values."""
    steps = iter(range(1, 1000))

    def after_step(batch, logs):
        if next(steps) == step:
            save(directory, model=model, optimizer=model.optimizer)

    callback = keras.callbacks.LambdaCallback(on_train_batch_end=after_step)
    model.fit(data, epochs=4, shuffle=False, verbose=0, callbacks=[callback], **arguments)
    return values(model)


if __name__ == "__main__":
    use_float64()
    keras.utils.set_random_seed(1)
    np.save(f"{sys.argv[1]}/expected.npy", train(sys.argv[1], network(), batches()))
    assert "tfdist_ext" not in sys.modules
