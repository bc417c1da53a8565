"""A training script, the same on every task: `python preemptible.py DIR OPTIONS`, with the options as JSON.

The weight of an example rises by 1 whenever it is trained on. Training continues until the file `DIR/enough` exists,
or for `epochs`.
"""

import ctypes
import json
import os
import pathlib
import sys
import threading
import time

import keras
import numpy as np
import tensorflow as tf
from tensorflow.python.data.experimental.ops import testing as tf_data_testing

import tfdist_ext
from tests.parameter_server.jobs.counting import say
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

NUM_ROWS, BATCH = 240, 2
POLICIES = {
    "asynchronous": tfdist_ext.Asynchronous(),
    "synchronous": tfdist_ext.Synchronous(),
    "backup": tfdist_ext.Synchronous(1),
    "bounded": tfdist_ext.BoundedStaleness(2),
}

directory, options = pathlib.Path(sys.argv[1]), json.loads(sys.argv[2])
(directory / f"{tfdist_ext.cluster.resolve().task}.pid").write_text(str(os.getpid()))
elastic = options.get("elastic")
strategy = tfdist_ext.ParameterServerStrategy(
    update_policy=POLICIES[options.get("policy", "asynchronous")],
    requeue_dropped=True,
    elastic=elastic and tfdist_ext.Elastic(min_workers=elastic[0], max_workers=elastic[1]),
    **options.get("strategy", {}),
)
tfdist_ext.events.subscribe(
    lambda name, fields: (
        name in ("worker_lost", "worker_returned", "worker_overdue")
        and say(name, fields["task"], fields.get("reason", ""))
    )
)


def wait_for(name):
    say("waiting for", name)
    while not (directory / name).exists():
        time.sleep(0.05)


def has_enough(epochs):
    return epochs >= options["epochs"] if "epochs" in options else (directory / "enough").exists()


def dataset(context=None):
    rows = np.arange(NUM_ROWS)
    if context is not None:
        rows = rows[context.input_pipeline_id :: context.num_input_pipelines]
    data = tf.data.Dataset.from_tensor_slices((rows, (1e4 + rows[:, None]).astype("float32")))
    return data.batch(BATCH).apply(tf_data_testing.sleep(options.get("microseconds", 2000)))


def report(step):
    if step % 10 < options.get("size", 1):
        resident_kb = int(pathlib.Path("/proc/self/statm").read_text().split()[1]) * 4
        say("step", step, threading.active_count(), len(os.listdir("/proc/self/task")), resident_kb)


class Progress(keras.callbacks.Callback):
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass

    def on_train_batch_end(self, batch, logs=None):
        report(int(model.optimizer.iterations))

    def on_epoch_end(self, epoch, logs=None):
        self.model.stop_training = has_enough(epoch + 1)
        self.epochs = epoch + 1


def fit():
    progress = Progress()
    callbacks, given = [progress], data
    if manager:
        callbacks, given = [progress, manager.keras_callback()], state.dataset
    validation = dataset() if options.get("validates") else None
    model.fit(given, epochs=10_000, shuffle=False, verbose=0, callbacks=callbacks, validation_data=validation)
    return progress.epochs


def infer():
    """Weight i is i, so the predictions are the row numbers, and each absolute error is 10,000."""
    model.set_weights([np.arange(NUM_ROWS, dtype="float32")[:, None]])
    while not has_enough(0):
        assert model.predict(data, verbose=0)[:, 0].tolist() == list(range(NUM_ROWS))
        assert model.evaluate(data, verbose=0) == 1e4 * BATCH
        report(0)
    model.set_weights([np.zeros((NUM_ROWS, 1))])
    return 0


def deferred_step(iterator):
    rows, labels = next(iterator)
    with tf.GradientTape() as tape:
        loss = tf.reduce_sum(labels - model(rows))
    model.optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)
    return loss


def direct_step(iterator):
    """Updates a `tf.Variable` while it computes, so a repeated batch would count twice."""
    rows = next(iterator)[0]
    table.assign_add(tf.reduce_sum(tf.one_hot(rows, NUM_ROWS), 0)[:, None], use_locking=True)
    return tf.size(rows)


def custom_loop(step):
    coordinator = tfdist_ext.ClusterCoordinator(strategy)
    if manager:
        manager.restore_or_initialize()
    batches = coordinator.create_per_worker_dataset(state.dataset)
    while not has_enough(state.epoch):
        iterator = iter(batches)
        while state.step < (state.epoch + 1) * NUM_ROWS // BATCH:
            for _ in range(10):
                coordinator.schedule(step, args=(iterator,))
            coordinator.join()
            state.step += 10
            report(state.step)
            if manager:
                manager.save_if_due(state.step)
        state.epoch += 1
    return state.epoch


say("started")
if options.get("waits_before"):
    wait_for("begin")
loop = options.get("loop", "fit")
with strategy.scope():
    layer = tfdist_ext.layers.ShardedEmbedding if options.get("sharded") else keras.layers.Embedding
    model = keras.Sequential(
        [keras.Input((), dtype="int64"), layer(NUM_ROWS, 1, embeddings_initializer="zeros")]
    )
    loss = keras.losses.MeanAbsoluteError(reduction="sum")
    model.compile(keras.optimizers.SGD(1.0), loss, steps_per_execution=options.get("size", 1))
    model.optimizer.build(model.trainable_variables)
    table = tf.Variable(tf.zeros([NUM_ROWS, 1]), trainable=False) if loop == "direct" else None
data = strategy.distribute_datasets_from_function(dataset) if options.get("own_data") else dataset()
if loop in ("deferred", "direct"):
    data = strategy.experimental_distribute_dataset(data)
state = TrainingState(model, data)
manager = options.get("saves") and TrainingCheckpointManager(
    state, directory / "checkpoints", save=EverySteps(1_000_000)
)
loops = {
    "fit": fit,
    "infer": infer,
    "deferred": lambda: custom_loop(deferred_step),
    "direct": lambda: custom_loop(direct_step),
}
epochs = loops[loop]()
ctypes.PyDLL(None).sleep(options.get("holds_lock_seconds", 0))
if options.get("waits_after"):
    wait_for("end")
say(
    "result",
    json.dumps(
        {
            "epochs": epochs,
            "counts": np.unique(model.get_weights()[0] if table is None else table.numpy()).tolist(),
        }
    ),
)
sys.exit(options.get("exit_code", 0))
