"""Trains tables whose IDs repeat in every batch, with optimizers that treat each occurrence separately."""

import json

import keras
import numpy as np

keras.config.set_floatx("float64")
keras.config.set_dtype_policy("float64")
# The last batch has one example, so that a replica has none.
ids, y = np.random.randint(6, size=(17, 3)), np.random.normal(size=(17, 1))
results = {}
for name, optimizer, steps in (
    ("adam", keras.optimizers.AdamW(0.1), 1),
    ("adagrad", keras.optimizers.Adagrad(0.1, clipnorm=0.1), 2),
    ("rmsprop", keras.optimizers.RMSprop(0.1, global_clipnorm=0.1), 1),
):
    # Large enough for Adam's fused kernel.
    layers = [keras.layers.Embedding(2048, 2), keras.layers.Flatten(), keras.layers.Dense(1)]
    model = keras.Sequential([keras.Input((3,), dtype="int64"), *layers])
    model.compile(optimizer, "mse", steps_per_execution=steps)
    model.fit(ids, y, batch_size=8, epochs=2, verbose=0)
    results[name] = np.concatenate([weight.ravel() for weight in model.get_weights()]).tolist()
with open("results.jsonl", "a") as output:
    print(json.dumps(results), file=output)
