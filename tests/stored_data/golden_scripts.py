"""A script with two models and adapted preprocessing, as `tfdist-ext train --checkpoints` saves it.

Usage, with a release on the path: python golden_scripts.py golden/RELEASE/script
"""

import contextlib
import json
import pathlib
import sys

import keras
import numpy as np

from tfdist_ext._src.tools.scripts import checkpoints

IDS = np.array([5, 5, 5, 9, 9, 2, 7, 5] * 2)
PRICES = np.linspace(1, 16, 16, dtype="float32")


def build(ids=IDS):
    lookup = keras.layers.IntegerLookup(name="items")
    buckets = keras.layers.Discretization(num_bins=4, name="prices")
    lookup.adapt(ids)
    buckets.adapt(PRICES)
    inputs = [keras.Input((), dtype="int64"), keras.Input(())]
    rows = [
        keras.layers.Embedding(5, 1, "zeros", name=f"{layer.name}_rows")(layer(one))
        for layer, one in zip([lookup, buckets], inputs, strict=True)
    ]
    return keras.Model(inputs, keras.layers.Add()(rows))


def script(directory=None, on_step=lambda number, batch: None):
    keras.utils.set_random_seed(1)
    if directory:
        checkpoints.resume_every_fit(str(directory), every_steps=2)
    results = []
    for number, rate in enumerate([0.1, 0.3]):
        model = build()
        model.compile(keras.optimizers.SGD(rate), "mse")
        hook = keras.callbacks.LambdaCallback(
            on_train_batch_end=lambda batch, logs, n=number: on_step(n, batch)
        )
        model.fit([IDS, PRICES], PRICES, batch_size=4, shuffle=False, verbose=0, callbacks=[hook])
        results.append(np.ravel(model.get_weights()).tolist())
    return results


def interrupt(number, batch):
    if (number, batch) == (1, 2):
        raise InterruptedError


if __name__ == "__main__":
    pathlib.Path(f"{sys.argv[1]}.json").write_text(json.dumps(script()) + "\n")
    with contextlib.suppress(InterruptedError):
        script(sys.argv[1], interrupt)
