"""A script for one process, at default settings. Its last line has the seconds of its calls as JSON."""

import json
import sys
import time
from collections.abc import Callable

import keras
import numpy as np
import tensorflow as tf
from keras import layers


def build(name: str) -> keras.Model:
    """Returns a classifier of 28x28 images."""
    if name == "mlp":
        body = [keras.Input((784,)), layers.Dense(128, "relu"), layers.Dropout(0.2)]
    else:
        body = [keras.Input((28, 28, 1))]
        for filters in (32, 64):
            body += [layers.Conv2D(filters, 3, activation="relu"), layers.MaxPooling2D()]
        body += [layers.Flatten(), layers.Dropout(0.5)]
    model = keras.Sequential([*body, layers.Dense(10, "softmax")])
    model.compile("adam", "sparse_categorical_crossentropy", metrics=["accuracy"])
    return model


def seconds(call: Callable[[], object]) -> float:
    """Returns the duration of a call."""
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def main(name: str, batch_size: int, num_steps: int) -> None:
    """Trains for two epochs, and then evaluates and predicts."""
    model, random = build(name), np.random.default_rng(0)
    x = random.random((batch_size * num_steps, *model.input_shape[1:]), np.float32)
    y = random.integers(10, size=len(x))
    pipeline = tf.data.Dataset.from_tensor_slices((x, y)).map(lambda x, y: (x - 0.5, y)).batch(32)
    ticks = [time.perf_counter()]
    timer = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda *_, **__: ticks.append(time.perf_counter())
    )
    model.fit(x, y, batch_size, epochs=2, callbacks=[timer])
    times = {"first step": ticks[1] - ticks[0], "step": float(np.median(np.diff(ticks[1:])))}
    calls = {
        "evaluate": lambda: model.evaluate(x, y),
        "predict": lambda: model.predict(x),
        "one example": lambda: model.predict(x[:1]),
        "evaluate a pipeline": lambda: model.evaluate(pipeline),
    }
    times |= {label: min(seconds(call), seconds(call)) for label, call in calls.items()}
    print(f"\n{json.dumps(times)}")


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
