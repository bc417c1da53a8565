"""A job whose model counts: the weight of an example rises by 1 whenever the example is trained on."""

import contextlib
import pathlib
from unittest import mock

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tests.checkpoint.long_jobs.scripts import strategy_for
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

NUM_IDS = 48


def write_files(folder, ids, num_files=2):
    """Writes one ID per line, and returns the names."""
    folder = pathlib.Path(folder)
    folder.mkdir(exist_ok=True)
    for number, part in enumerate(np.array_split(np.array(ids), num_files)):
        (folder / f"part-{number}").write_text("".join(f"{one:02}\n" for one in part))
    return sorted(map(str, folder.iterdir()))


def make_dataset(
    batch=4,
    size=24,
    source="tensors",
    seed=None,
    files=None,
    limit=None,
    repeat=None,
    speed=False,
    by_file=False,
):
    if files is not None:
        ids = tf.data.TextLineDataset(files).map(lambda line: tf.strings.to_number(line, tf.int64))
    elif source == "generator":
        ids = tf.data.Dataset.from_generator(
            lambda: range(size), output_signature=tf.TensorSpec((), tf.int64)
        )
    else:
        ids = tf.data.Dataset.from_tensor_slices(np.arange(size))
    ids = ids if limit is None else ids.filter(lambda one: one < limit)
    ids = ids if seed is None else ids.shuffle(NUM_IDS, seed=seed)
    ids = ids.repeat() if repeat == "examples" else ids
    dataset = ids.map(lambda one: (tf.one_hot(one, NUM_IDS), [99.0]), num_parallel_calls=2 if speed else None)
    dataset = dataset.batch(batch).prefetch(3) if speed else dataset.batch(batch)
    if by_file:
        options = tf.data.Options()
        options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.FILE
        dataset = dataset.with_options(options)
    return dataset.repeat() if repeat == "batches" else dataset


def train(
    directory,
    where="one device",
    epochs=2,
    interrupt_at=None,
    steps_per_epoch=None,
    position="replay",
    **data,
):
    """Returns how often each example has been trained on, and the warnings about the input."""
    strategy = strategy_for(where)
    with strategy.scope():
        counter = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((NUM_IDS,)), counter])
        loss = keras.losses.MeanAbsoluteError(reduction="sum")
        model.compile(keras.optimizers.SGD(1.0), loss, run_eagerly=where == "one device")
    state = TrainingState(model, make_dataset(**data), input_position=position)
    manager = TrainingCheckpointManager(state, directory, save=EverySteps(1), asynchronous=False)

    def interrupt(batch, logs):
        if state.step == interrupt_at:
            raise InterruptedError

    callbacks = [manager.keras_callback(), keras.callbacks.LambdaCallback(on_train_batch_end=interrupt)]
    with mock.patch.object(logging, "warning") as warning, contextlib.suppress(InterruptedError):
        model.fit(
            state.dataset,
            epochs=epochs,
            steps_per_epoch=steps_per_epoch,
            callbacks=callbacks,
            shuffle=False,
            verbose=0,
        )
    manager.wait()
    warnings = [call.args[0] % call.args[1:] for call in warning.call_args_list]
    return np.rint(counter.kernel.numpy().ravel()).astype(int).tolist(), [
        text for text in warnings if "The input" in text
    ]


def restart(directory, step, before, after, **both):
    """Interrupts a job after a step, and resumes it with other settings."""
    train(directory, interrupt_at=step, **{**both, **before})
    return train(directory, **{**both, **after})
