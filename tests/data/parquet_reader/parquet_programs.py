"""Trains on a Parquet file, on one device, on synchronous workers or as the chief of parameter servers."""

import keras
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import tensorflow as tf

import tfdist_ext
from tfdist_ext._src.data.parquet_reader.stream import Stream
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

# Six whole batches and one of a single example.
NUM_ROWS, BATCH_SIZE = 37, 6


class InterruptError(Exception):
    pass


def write(path):
    random = np.random.default_rng(0)
    tags = [[f"tag {number}" for number in random.integers(9, size=row % 4)] for row in range(NUM_ROWS)]
    x, y = random.normal(size=(2, NUM_ROWS))
    pq.write_table(pa.table({"id": range(NUM_ROWS), "x": x, "tags": tags, "y": y}), path)
    return str(path)


def features(batch):
    tags = tf.strings.to_hash_bucket_fast(batch["tags"], 7).to_tensor(shape=[None, 3])
    return tf.concat([batch["x"][:, None], tf.cast(tags, tf.float64) / 7], 1), batch["y"][:, None]


def fit(model, dataset, directory, stop_at):
    """Trains two epochs from the latest checkpoint. Returns False if it was interrupted after the step `stop_at`."""
    state = TrainingState(model, dataset)
    manager = TrainingCheckpointManager(state, directory, save=EverySteps(2))
    manager.restore_or_initialize()

    def interrupt(batch, logs):
        if stop_at and state.step >= stop_at:
            manager.wait()
            raise InterruptError

    callbacks = [manager.keras_callback(), keras.callbacks.LambdaCallback(on_train_batch_end=interrupt)]
    try:
        model.fit(state.dataset, epochs=2, shuffle=False, verbose=0, callbacks=callbacks)
    except InterruptError:
        return False
    return True


def mismatches(path):
    """Returns the errors of a global and of a per-worker dataset, if the workers have different files."""
    strategy, messages = tfdist_ext.MultiWorkerMirroredStrategy(), []
    with strategy.scope():
        model = keras.Sequential([keras.Input([4]), keras.layers.Dense(1)])
        model.compile("sgd", "mse")

    def read(shard=(1, 0)):
        return tfdist_ext.data.parquet(path, BATCH_SIZE, shard=shard).map(features)

    for use in (
        lambda: strategy.distribute_datasets_from_function(
            lambda context: read((2, context.input_pipeline_id))
        ),
        lambda: model.fit(read(), shuffle=False, verbose=0),
    ):
        try:
            use()
        except tfdist_ext.errors.ConfigurationMismatchError as error:
            messages.append(str(error))
    return messages


def regression(path, directory, is_distributed=True, stop_at=None):
    """Returns the weights, the loss and the predictions in float64, and how many rows `evaluate` read here."""
    strategy = tfdist_ext.MultiWorkerMirroredStrategy() if is_distributed else tf.distribute.get_strategy()
    read, requests, floatx = Stream.read, [], keras.config.floatx()
    keras.config.set_floatx("float64")
    try:
        with strategy.scope():
            layer = keras.layers.Dense(1, kernel_initializer="zeros", dtype="float64")
            model = keras.Sequential([keras.Input([4], dtype="float64"), layer])
            model.compile(
                keras.optimizers.SGD(0.1),
                keras.losses.MeanSquaredError(dtype="float64"),
                steps_per_execution=2,
            )
        data = tfdist_ext.data.parquet(path, BATCH_SIZE, shuffle=True, seed=3, shuffle_buffer_size=16)
        if not fit(model, data.map(features).prefetch(2), directory, stop_at):
            return None
        ordered = tfdist_ext.data.parquet(path, BATCH_SIZE).map(features)
        predictions = model.predict(ordered, verbose=0)
        Stream.read = lambda self, positions: requests.append(positions.tolist()) or read(self, positions)
        loss = model.evaluate(ordered, verbose=0)
    finally:
        Stream.read = read
        keras.config.set_floatx(floatx)
    results = np.concatenate([np.ravel(one) for one in (*model.get_weights(), loss, predictions)])
    return {"results": results, "positions": sorted({position for one in requests for position in one})}
