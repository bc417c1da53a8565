"""What the chief runs while a worker is killed during asynchronous training of a dynamic table."""

import signal
import threading

import keras
import numpy as np
import tensorflow as tf
from tensorflow.python.data.experimental.ops import testing as tf_data_testing

import tfdist_ext
from tests.layers.dynamic.programs import small_partitions
from tests.parameter_server.jobs.counting import At, listening_to_events, send, strategy_of_all
from tfdist_ext.layers import DynamicEmbedding

NUM_IDS = 400


class Counting(keras.Model):
    """With SGD, an ID's row in `roomy` counts its examples, and its row in `tight` adds its own number for each."""

    def __init__(self):
        super().__init__()
        self.roomy = DynamicEmbedding(32 * NUM_IDS, 1, embeddings_initializer="zeros", eviction=None)
        self.tight = DynamicEmbedding(8, 1, embeddings_initializer="zeros")

    def call(self, ids, training=None):
        return -self.roomy(ids) - self.tight(ids) * tf.cast(ids, tf.float32)[:, None]


@small_partitions(4)
def kill_worker(pids, steps_per_execution):
    strategy = strategy_of_all(update_policy=tfdist_ext.Asynchronous())
    with strategy.scope():
        model = Counting()
        loss = lambda _, outputs: tf.reduce_sum(outputs)  # noqa: E731
        model.compile(keras.optimizers.SGD(1.0), loss, steps_per_execution=steps_per_execution)
    ids = np.arange(1, NUM_IDS + 1)
    data = tf.data.Dataset.from_tensor_slices((ids, ids)).batch(2).apply(tf_data_testing.sleep(2000))
    killer, foreign = threading.Timer(0.03, send, (pids, signal.SIGKILL, 1)), []

    def look(batch, logs):
        known = ids[model.tight.contains(ids).numpy()]
        foreign.extend(known[model.tight(known).numpy()[:, 0] != known].tolist())

    with listening_to_events() as kept:
        callbacks = [At({19: killer.start}), keras.callbacks.LambdaCallback(on_train_batch_end=look)]
        model.fit(data, verbose=0, shuffle=False, callbacks=callbacks)
        kept.wait_for("worker_returned", "worker:1")()
    return {
        "counts": sorted(set(model.roomy(ids).numpy()[:, 0].tolist())),
        "admissions": [table.statistics()["admissions"] for table in (model.roomy, model.tight)],
        "foreign": foreign,
        "lost": ("worker_lost", "worker:1") in kept.seen,
    }
