"""The programs behind the golden checkpoints with raw IDs and sharded weights. They use only API of 88a9149."""

import inspect
from typing import Any

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tfdist_ext import checkpoint
from tfdist_ext.optimizers import RowWiseAdagrad

IDS = np.arange(62) ** 2 // 7 % 23


def _strategy(setup: str) -> tf.distribute.Strategy:
    if setup == "raw_ids":
        return tf.distribute.get_strategy()
    if setup == "raw_ids_servers":
        cluster = tfdist_ext.cluster.in_process(num_workers=2, num_ps=2)
        return tfdist_ext.ParameterServerStrategy(cluster, update_policy=tfdist_ext.Synchronous())
    kind, is_sharded = tfdist_ext.MultiWorkerMirroredStrategy, setup == "sharded_weights"
    # The golden runs summed the gradients of repeated IDs, which the default no longer does.
    has_option = is_sharded and "match_single_device" in inspect.signature(kind).parameters
    return kind(shard_weights=is_sharded, **({"match_single_device": False} if has_option else {}))


def _model(setup: str) -> keras.Model:
    if setup == "sharded_weights":
        first = [keras.Input((), dtype="int64"), keras.layers.Embedding(23, 3, name="table")]
        optimizer = keras.optimizers.Adam(0.02)
    else:
        # There are more IDs than rows, so the result depends on the saved counts and ages.
        table = tfdist_ext.layers.DynamicEmbedding(
            12, 3, min_count=2, eviction="age", shard_over_workers=setup == "raw_ids_workers", name="table"
        )
        first, optimizer = [keras.Input((), dtype="string"), table], RowWiseAdagrad(0.1)
    model = keras.Sequential([*first, keras.layers.Dense(4, "tanh", name="hidden"), keras.layers.Dense(1)])
    model.compile(optimizer, "mse")
    return model


def train(setup: str, directory: str, save_every_steps: int) -> dict[str, Any]:
    """Trains 3 epochs of 8 batches, resuming from `directory` if it has a checkpoint."""
    strategy = _strategy(setup)
    keras.utils.set_random_seed(1)
    with strategy.scope():
        model = _model(setup)
    ids = IDS if setup == "sharded_weights" else np.char.mod("item-%d", IDS)
    examples = tf.data.Dataset.from_tensor_slices((ids, (IDS % 5).astype("float32") / 5))
    state = checkpoint.TrainingState(model, examples.shuffle(62, seed=3).batch(8))
    manager = checkpoint.TrainingCheckpointManager(
        state,
        directory,
        save=checkpoint.EverySteps(save_every_steps),
        keep=checkpoint.LatestN(30),
        asynchronous=False,
        stop_on_sigterm=False,
    )
    restored = manager.restore_or_initialize()
    callbacks = [manager.keras_callback()]
    history = model.fit(state.dataset, epochs=3, verbose=0, shuffle=False, callbacks=callbacks).history
    floats = [weight.ravel() for weight in model.get_weights() if weight.dtype == np.float32]
    table = model.get_layer("table")
    return {
        "source_tree": tfdist_ext.__path__[0].removesuffix("/tfdist_ext"),
        "restored_step": None if restored is None else restored.step,
        "iterations": int(model.optimizer.iterations),
        "history": history,
        "weights": np.concatenate(floats).tolist(),
        "has_row": None
        if setup == "sharded_weights"
        else np.asarray(table.contains(ids)).astype(int).tolist(),
    }
