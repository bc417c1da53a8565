"""Training, evaluation and export. The lines after `# tfdist_ext:` are all that differs from plain Keras."""

import argparse
import functools
import os
import signal
import time

import keras
import tensorflow as tf

import tfdist_ext
from examples.click_ranking.criteo import files, serving
from examples.click_ranking.criteo.model import build_model
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

_CHECKPOINT_TIMEOUT_SECONDS = 3600


def create_strategy(name: str) -> tf.distribute.Strategy:
    """Returns the strategy for a value of `--strategy`."""
    # tfdist_ext: parameter servers and their workers serve inside the constructor; only the chief continues.
    if name == "servers":
        return tfdist_ext.ParameterServerStrategy(update_policy=tfdist_ext.BoundedStaleness(8))
    return tfdist_ext.MultiWorkerMirroredStrategy()


def kill_callback(manager: TrainingCheckpointManager, step: int) -> keras.callbacks.Callback:
    """Returns a callback that kills this process after `step`, once the last checkpoint is committed."""

    def kill(batch: int, logs: object) -> None:
        if manager.state.step >= step:
            manager.wait()
            os.kill(os.getpid(), signal.SIGKILL)

    return keras.callbacks.LambdaCallback(on_train_batch_end=kill)


def train(options: argparse.Namespace) -> None:
    """Trains from the latest checkpoint, if there is one."""
    strategy = create_strategy(options.strategy)
    with strategy.scope():
        model = build_model(options.table_rows)
        # Adagrad updates only the rows of a batch. Its default accumulator of 0.1 would dwarf their gradients.
        model.compile(keras.optimizers.Adagrad(0.02, initial_accumulator_value=1e-4), "binary_crossentropy")
    paths = files.find(options.train)

    def read_shard(context: tf.distribute.InputContext) -> tf.data.Dataset:
        shard = context.num_input_pipelines, context.input_pipeline_id
        return files.read(paths, options.batch_size, options.table_rows, shard)

    # tfdist_ext: each task saves those of its rows that have changed, and the input position is saved with them.
    state = TrainingState(model, strategy.distribute_datasets_from_function(read_shard))
    manager = TrainingCheckpointManager(
        state, options.checkpoints, save=EverySteps(options.save_every), incremental=True
    )
    restored = manager.restore_or_initialize()
    is_chief = tfdist_ext.cluster.resolve().is_chief
    if restored is not None and is_chief:
        print(f"resumed from step {restored.step}", flush=True)
    callbacks = [manager.keras_callback()]
    if options.kill_at_step and restored is None and is_chief:
        callbacks.append(kill_callback(manager, options.kill_at_step))
    model.fit(state.dataset, epochs=options.epochs, shuffle=False, callbacks=callbacks, verbose=2 * is_chief)


def evaluate(options: argparse.Namespace) -> None:
    """Prints the AUC of each new checkpoint until training has ended."""
    model = build_model(options.table_rows)
    model.compile(optimizer=None, loss="binary_crossentropy", metrics=[keras.metrics.AUC()])
    data = files.read(files.find(options.test), options.batch_size, options.table_rows)
    # tfdist_ext: a state without a dataset restores only the model.
    state = TrainingState(model)
    manager, last_seen = TrainingCheckpointManager(state, options.checkpoints), time.monotonic()
    while state.epoch < options.epochs:
        before = state.step, state.epoch
        if max(manager.steps(), default=-1) >= state.step:
            manager.restore_or_initialize()
        if (state.step, state.epoch) != before:
            loss, auc = model.evaluate(data, verbose=0)
            print(f"step {state.step}: log-loss {loss:.4f}, AUC {auc:.4f}", flush=True)
            last_seen = time.monotonic()
        elif time.monotonic() > last_seen + _CHECKPOINT_TIMEOUT_SECONDS:
            raise TimeoutError(
                f"No new checkpoint in {options.checkpoints} for an hour. Check the training tasks."
            )
        else:
            time.sleep(5)


def export(options: argparse.Namespace) -> None:
    """Writes the latest checkpoint as SavedModels that take raw features."""
    if not tf.io.gfile.glob(f"{options.checkpoints}/checkpoint-*"):
        raise FileNotFoundError(f"There is no checkpoint to export in {options.checkpoints}.")
    features_of = functools.partial(files.features_of, table_rows=options.table_rows)
    serving.export(lambda: build_model(options.table_rows), features_of, options.checkpoints, options)
