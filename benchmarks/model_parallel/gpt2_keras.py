"""One process of a run: `python -m benchmarks.model_parallel.gpt2_keras METHOD BATCH_SIZE PRESET`."""

from __future__ import annotations

import sys

import keras
import keras_hub
import numpy as np
import tensorflow as tf

import tfdist_ext
from benchmarks.model_parallel.task import Reporter


def main(method: str, batch_size: int, preset: str) -> None:
    """Loads the model, and trains until the benchmark ends this process."""
    strategy = tf.distribute.get_strategy()
    if method != "plain":
        strategy = tfdist_ext.MultiWorkerMirroredStrategy(
            shard_optimizer=method == "shard_optimizer", shard_weights=method == "shard_weights"
        )
    reporter = Reporter()
    with strategy.scope():
        backbone = keras_hub.models.GPT2Backbone.from_preset(preset, dropout=0.0)
        model = keras_hub.models.GPT2CausalLM(backbone, preprocessor=None)
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(keras.optimizers.AdamW(5e-5), loss, weighted_metrics=None)
    tokens = np.random.default_rng(0).integers(0, backbone.vocabulary_size, (batch_size, 129), "int32")
    inputs = {"token_ids": tokens[:, :-1], "padding_mask": np.ones((batch_size, 128), "int32")}
    data = tf.data.Dataset.from_tensors((inputs, tokens[:, 1:])).repeat()
    model.fit(data, steps_per_epoch=10**6, verbose=0, shuffle=False, callbacks=[reporter])


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3])
