"""The program behind the golden incremental checkpoints with Parquet input. It uses only API of 0.4.0."""

import pathlib

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tfdist_ext import checkpoint

# 62 examples in row groups of 20. It is stored, because the saved position identifies a file by its footer.
EXAMPLES = pathlib.Path(__file__).with_name("golden_examples.parquet")


def train(setup, directory, save_every_steps):
    """Trains 3 epochs of 8 batches, resuming from `directory` if it has a checkpoint."""
    on_workers = setup == "increments_workers"
    if on_workers:
        strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    else:
        cluster = tfdist_ext.cluster.in_process(num_workers=2, num_ps=2)
        strategy = tfdist_ext.ParameterServerStrategy(cluster, update_policy=tfdist_ext.Synchronous())
    keras.utils.set_random_seed(1)
    with strategy.scope():
        # Smaller shards would be written whole.
        table = tfdist_ext.layers.ShardedEmbedding(
            4200, 8, embeddings_initializer="zeros", shard_over_workers=on_workers, name="table"
        )
        layers = [table, keras.layers.Dense(4, "tanh", name="hidden"), keras.layers.Dense(1)]
        model = keras.Sequential([keras.Input((), dtype="int64"), *layers])
        model.compile(tfdist_ext.optimizers.RowWiseAdagrad(0.1), "mse")
    batches = tfdist_ext.data.parquet(
        str(EXAMPLES), 8, {"item": tf.int64, "rating": tf.float32}, shuffle=True, seed=3
    )
    state = checkpoint.TrainingState(model, batches.map(lambda batch: (batch["item"], batch["rating"])))
    manager = checkpoint.TrainingCheckpointManager(
        state,
        directory,
        save=checkpoint.EverySteps(save_every_steps),
        keep=checkpoint.LatestN(30),
        asynchronous=False,
        stop_on_sigterm=False,
        incremental=True,
    )
    restored = manager.restore_or_initialize()
    callbacks = [manager.keras_callback()]
    history = model.fit(state.dataset, epochs=3, verbose=0, shuffle=False, callbacks=callbacks).history
    rows, *others = model.get_weights()
    return {
        "source_tree": tfdist_ext.__path__[0].removesuffix("/tfdist_ext"),
        "restored_step": None if restored is None else restored.step,
        "iterations": int(model.optimizer.iterations),
        "history": history,
        "trained_rows": np.flatnonzero(rows.any(1)).tolist(),
        "weights": np.concatenate([weight.ravel() for weight in (rows[rows.any(1)], *others)]).tolist(),
    }
