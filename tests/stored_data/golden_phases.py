"""The two-phase program behind the golden checkpoints of e41bcde. It uses only API that this release has."""

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tfdist_ext import checkpoint


def train(setup, directory, save_every_steps):
    """Trains a head for 2 epochs of 4 batches and everything for 2 more, resuming from `directory` if possible."""
    sharded = setup == "phases_sharded"
    strategy = tfdist_ext.MultiWorkerMirroredStrategy() if sharded else tf.distribute.get_strategy()
    keras.utils.set_random_seed(1)
    with strategy.scope():
        table = tfdist_ext.layers.ShardedEmbedding(10, 3, name="table", shard_over_workers=sharded)
        base = keras.layers.Dense(2, "tanh", name="base", trainable=False)
        model = keras.Sequential([keras.Input((), dtype="int32"), table, base, keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(0.05, momentum=0.5), "mse")
    ids = np.arange(32, dtype="int32") ** 2 // 7 % 10
    dataset = (
        tf.data.Dataset.from_tensor_slices((ids, ids.astype("float32") / 5)).shuffle(32, seed=3).batch(8)
    )
    state = checkpoint.TrainingState(model, dataset)
    manager = checkpoint.TrainingCheckpointManager(
        state,
        directory,
        save=checkpoint.EverySteps(save_every_steps),
        asynchronous=False,
        stop_on_sigterm=False,
    )
    arguments = {"verbose": 0, "shuffle": False, "callbacks": [manager.keras_callback()]}
    model.fit(state.dataset, epochs=2, **arguments)
    base.trainable = True
    with strategy.scope():
        model.compile(keras.optimizers.SGD(0.02, momentum=0.9), "mse")
    history = model.fit(state.dataset, epochs=4, initial_epoch=2, **arguments).history
    return {
        "source_tree": tfdist_ext.__path__[0].removesuffix("/tfdist_ext"),
        "iterations": int(model.optimizer.iterations),
        "history": history,
        "weights": np.concatenate([weight.ravel() for weight in model.get_weights()]).tolist(),
    }
