"""The training program behind the golden checkpoints. It uses only API that every release has."""

import pathlib
from typing import Any

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tfdist_ext import checkpoint


def train(setup: str, directory: str, save_every_steps: int) -> dict[str, Any]:
    """Trains 3 epochs of 8 batches, resuming from `directory` if it has a checkpoint."""
    # On parameter servers, 71c41f2 counts steps for checkpoints only if a callback has a batch hook.
    callbacks = [keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: None)]
    if setup == "one_device":
        strategy = tf.distribute.get_strategy()
    elif setup == "two_workers":
        strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    else:
        policy = tfdist_ext.BoundedStaleness(0 if setup == "parameter_servers" else 2)
        cluster = tfdist_ext.cluster.in_process(num_workers=3, num_ps=2)
        strategy = tfdist_ext.ParameterServerStrategy(cluster, update_policy=policy)
        callbacks.append(tfdist_ext.UpdateLogs())
    keras.utils.set_random_seed(1)
    with strategy.scope():
        model = keras.Sequential(
            [
                keras.Input((2,), dtype="int32"),
                tfdist_ext.layers.ShardedEmbedding(10, 3, name="table"),
                keras.layers.Flatten(),
                keras.layers.Dropout(0.25, seed=2),
                keras.layers.Dense(1, name="output"),
            ]
        )
        model.compile(keras.optimizers.SGD(0.05, momentum=0.5), "mse")
    ids = (np.arange(124, dtype="int32") ** 2 // 7 % 10).reshape(62, 2)
    labels = (ids[:, :1] - ids[:, 1:]).astype("float32") / 5
    dataset = tf.data.Dataset.from_tensor_slices((ids, labels)).shuffle(62, seed=3).batch(8)
    state = checkpoint.TrainingState(model, dataset)
    manager = checkpoint.TrainingCheckpointManager(
        state,
        directory,
        save=checkpoint.EverySteps(save_every_steps),
        keep=checkpoint.LatestN(30),
        asynchronous=False,
        stop_on_sigterm=False,
    )
    restored = manager.restore_or_initialize()
    # Halves the learning rate after the second epoch, but only if it remembers the loss of the first.
    callbacks.append(keras.callbacks.ReduceLROnPlateau("loss", factor=0.5, patience=1, min_delta=100.0))
    callbacks.append(manager.keras_callback())
    history = model.fit(state.dataset, epochs=3, verbose=0, shuffle=False, callbacks=callbacks).history
    total = getattr(strategy, "statistics", {}).get("total", {})
    return {
        "source_tree": str(pathlib.Path(tfdist_ext.__file__).resolve().parents[1]),
        "restored_step": None if restored is None else restored.step,
        "iterations": int(model.optimizer.iterations),
        "rows_applied": total.get("rows_applied"),
        "history": history,
        "weights": np.concatenate([weight.ravel() for weight in model.get_weights()]).tolist(),
    }
