"""Trains the 260 features of the scaling benchmark in float64: `wide_program.py FOLDER STEP_OF_A_KILL RAW_EVERY`."""

import os
import signal
import sys

import keras
import numpy as np
import tensorflow as tf
from keras import layers

import tfdist_ext
from benchmarks.scaling.workloads import WORKLOADS
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState
from tfdist_ext.layers import EmbeddingCollection, FeatureConfig, TableConfig


def train(strategy, folder, kill_at=None, raw_every=0):
    """Tables have a hundredth of their rows. Batches are large enough for the compiled kernels."""
    keras.config.set_floatx("float64")
    keras.utils.set_random_seed(1)
    rows, _, lengths = np.array(WORKLOADS["ranking-wide"].features).T
    rows, random = rows // 100 + 3, np.random.default_rng(0)
    is_raw = np.arange(260) % raw_every == 0 if raw_every else np.zeros(260, bool)
    ids = random.zipf(1.1, (1000, lengths.sum())) % (rows * (1 + is_raw)).repeat(lengths)
    data = tf.data.Dataset.from_tensor_slices((ids, random.normal(size=(1000, 1)))).batch(125)
    with strategy.scope():
        collection = EmbeddingCollection(
            {f"C{i}": TableConfig(rows[i], 16, raw_ids=bool(is_raw[i])) for i in range(260)},
            {f"C{i}": FeatureConfig(f"C{i}", columns=lengths[i]) for i in range(260)},
            concatenate=True,
        )
        top = (
            layers.Dense(8),
            layers.BatchNormalization(synchronized=True),
            layers.Dropout(0.1),
            layers.Dense(1),
        )
        model = keras.Sequential([keras.Input(ids.shape[1:], dtype="int64"), collection, *top])
        model.compile(keras.optimizers.Adagrad(0.05), "mse")
    manager = TrainingCheckpointManager(
        TrainingState(model, data), folder, save=EverySteps(1), incremental=True
    )
    manager.restore_or_initialize()
    first_step = int(model.optimizer.iterations)

    def kill(batch, logs):
        if batch == kill_at and tfdist_ext.cluster.resolve().is_chief:
            os.kill(os.getpid(), signal.SIGKILL)

    callbacks = [manager.keras_callback(), keras.callbacks.LambdaCallback(on_train_batch_end=kill)]
    model.fit(manager.state.dataset, shuffle=False, verbose=0, callbacks=callbacks)
    return [first_step, *(one.numpy() for one in (*model.weights, *model.optimizer.variables))]


if __name__ == "__main__":
    results = train(tfdist_ext.MultiWorkerMirroredStrategy(), f"{sys.argv[1]}/run", *map(int, sys.argv[2:]))
    if tfdist_ext.cluster.resolve().is_chief:
        np.savez(f"{sys.argv[1]}/results", *results)
