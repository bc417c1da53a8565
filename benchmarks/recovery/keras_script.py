"""The unedited Keras scripts of the benchmark: `keras_script.py CASE`."""

from __future__ import annotations

import sys
import time
from typing import Any

import keras
import numpy as np

DEPTH, WIDTH, BATCH_SIZE, NUM_STEPS = 12, 128, 48, 400
_TABLE_ROWS = 50_000


def _residual(has_table: bool) -> None:
    """Prints each step, which also sleeps for 100 ms."""
    x = y = np.random.random((BATCH_SIZE * NUM_STEPS, WIDTH)).astype("float32")
    inputs = hidden = keras.Input((WIDTH,))
    if has_table:
        x, inputs = np.random.randint(_TABLE_ROWS, size=len(y)), keras.Input((), dtype="int64")
        hidden = keras.layers.Embedding(_TABLE_ROWS, WIDTH)(inputs)
    for _ in range(DEPTH):
        branch = keras.layers.Dense(WIDTH, "relu")(keras.layers.LayerNormalization()(hidden))
        hidden = hidden + keras.layers.Dropout(0.1)(branch)
    model = keras.Model(inputs, hidden)
    model.compile("adam", "mse")

    def report(batch: int, logs: object) -> None:
        time.sleep(0.1)
        print("STEP", batch + 1, flush=True)

    model.fit(
        x, y, BATCH_SIZE, verbose=0, callbacks=[keras.callbacks.LambdaCallback(on_train_batch_end=report)]
    )


class _Block(keras.layers.Layer):
    """A custom layer, so that the step is analyzed and checked."""

    def __init__(self) -> None:
        super().__init__()
        layers = keras.layers
        self.attention, self.dropout = layers.MultiHeadAttention(4, WIDTH // 4), layers.Dropout(0.1)
        self.dense = keras.Sequential([layers.Dense(4 * WIDTH, "gelu"), layers.Dense(WIDTH)])
        self.norms = [layers.LayerNormalization() for _ in range(2)]

    def call(self, x: Any) -> Any:
        x = self.norms[0](x + self.dropout(self.attention(x, x)))
        return self.norms[1](x + self.dense(x))


def _resnet50() -> None:
    model = keras.applications.ResNet50(weights=None, input_shape=(32, 32, 3), classes=10)
    _first_step(model, keras.optimizers.SGD(momentum=0.9), np.random.random((8, 32, 32, 3)))


def _transformer() -> None:
    layers = keras.layers
    body = [layers.Embedding(1000, WIDTH), *(_Block() for _ in range(4)), layers.GlobalAveragePooling1D()]
    model = keras.Sequential([keras.Input((32,), dtype="int64"), *body, layers.Dense(10, "softmax")])
    _first_step(model, keras.optimizers.Adam(), np.random.randint(1000, size=(8, 32)))


def _many_inputs() -> None:
    inputs = {f"feature_{number}": keras.Input((), dtype="int64") for number in range(100)}
    rows = keras.layers.Concatenate()([keras.layers.Embedding(1000, 8)(one) for one in inputs.values()])
    model = keras.Model(inputs, keras.layers.Dense(10, "softmax")(rows))
    _first_step(model, keras.optimizers.Adam(), {name: np.random.randint(1000, size=8) for name in inputs})


def _first_step(model: keras.Model, optimizer: keras.Optimizer, x: Any) -> None:
    """Prints the CPU time of this process until the end of the first step."""
    model.compile(optimizer, "sparse_categorical_crossentropy")
    report = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda *_, **__: print("CPU", time.process_time())
    )
    model.fit(x, np.arange(8), 8, verbose=0, callbacks=[report])


def _epochs() -> None:
    """Prints when each epoch of a small model begins. It has a callback that keeps state."""
    x, losses = np.random.random((BATCH_SIZE * 500, WIDTH)), []
    model = keras.Sequential([keras.Input((WIDTH,)), *(keras.layers.Dense(WIDTH, "relu") for _ in range(4))])
    model.compile("adam", "mse")

    class Clock(keras.callbacks.Callback):
        def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
            losses.append(logs["loss"])

        def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
            print("BEGIN", time.perf_counter())

    model.fit(x, x, BATCH_SIZE, epochs=8, verbose=0, callbacks=[Clock()])


def _fits() -> None:
    """Prints the duration of each of 200 calls."""
    x = np.random.random((32, 8))
    model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(1)])
    model.compile("adam", "mse")
    for _ in range(200):
        began = time.perf_counter()
        model.fit(x, x.sum(axis=1), 16, verbose=0)
        print("FIT", time.perf_counter() - began)


if __name__ == "__main__":
    {
        "residual": lambda: _residual(False),
        "tables": lambda: _residual(True),
        "resnet50": _resnet50,
        "transformer": _transformer,
        "inputs": _many_inputs,
        "epochs": _epochs,
        "fits": _fits,
    }[sys.argv[1]]()
