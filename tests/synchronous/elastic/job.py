"""Training programs for elastic workers: `python -m tests.synchronous.elastic.job DIRECTORY`.

DIRECTORY/settings.json selects the program. Each process appends what it does to a file of its own there, and writes
its result when the program ends. While DIRECTORY/gate holds a number, training is slowed down from that step on, so
that a test can act before the job ends.
"""

import io
import json
import os
import pathlib
import signal
import sys
import time
import types

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tfdist_ext import checkpoint, events
from tfdist_ext._src.collectives.elastic import membership
from tfdist_ext._src.synchronous.pacing.pacing import Pace

EXAMPLES, BATCH_SIZE = 103, 10
STEPS_PER_EPOCH = 11
# A gated step takes this long divided by the number of remaining steps, so the job lasts several times as long.
GATE_SECONDS = 30


class Recorder(keras.callbacks.Callback):
    """Reports each step, and injects the faults of the settings."""

    def __init__(self, run):
        super().__init__()
        self.run = run

    def on_train_batch_end(self, batch, logs=None):
        step = int(self.model.optimizer.iterations.numpy())
        self.run.note("step", step=step)
        self.run.inject(f"step {step}")
        gate = self.run.directory / "gate"
        remaining = self.params["epochs"] * (self.params["steps"] or STEPS_PER_EPOCH) - step
        until = time.monotonic() + GATE_SECONDS / max(remaining, 1)
        while gate.exists() and step >= int(gate.read_text() or 0) and time.monotonic() < until:
            time.sleep(0.02)

    def on_test_batch_end(self, batch, logs=None):
        self.run.inject(f"evaluation {batch}")

    def on_predict_batch_end(self, batch, logs=None):
        self.run.inject(f"prediction {batch}")

    def on_epoch_end(self, epoch, logs=None):
        self.run.inject(f"epoch {epoch}")

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


class Counted(keras.metrics.Metric):
    """Counts how often each example is seen; its index is the last column of the target."""

    def __init__(self):
        super().__init__(name="counted")
        self.counts = self.add_variable((EXAMPLES,), "zeros", name="counts")

    def update_state(self, y_true, y_pred, sample_weight=None):
        self.counts.assign_add(
            tf.reduce_sum(tf.one_hot(tf.cast(y_true[:, -1], "int32"), EXAMPLES, dtype="float64"), 0)
        )

    def result(self):
        return {"fewest": tf.reduce_min(self.counts), "most": tf.reduce_max(self.counts)}


def squared_error(y_true, y_pred):
    return tf.reduce_mean(tf.square(y_true[:, :-1] - y_pred), axis=-1)


def examples():
    x = np.random.default_rng(0).normal(size=(EXAMPLES, 6))
    return x, np.stack([np.sin(x.sum(1)), x[:, 0] * x[:, 1], np.arange(EXAMPLES)], axis=1)


def new_model(**options):
    layers = [
        keras.Input((6,)),
        keras.layers.Dense(32, "tanh"),
        keras.layers.Dropout(0.1, seed=4),
        keras.layers.Dense(16, "tanh"),
        keras.layers.Dense(2),
    ]
    model = keras.Sequential(layers)
    model.compile(keras.optimizers.Adam(0.003), squared_error, metrics=[Counted()], **options)
    return model


def preprocessed(shuffles=True):
    dataset = tf.data.Dataset.from_tensor_slices(examples())
    dataset = dataset.shuffle(EXAMPLES, seed=3) if shuffles else dataset
    return dataset.map(lambda x, y: (tf.tanh(x), y)).batch(BATCH_SIZE).prefetch(2)


def state_of(model):
    return [variable.numpy().tolist() for variable in (*model.weights, *model.optimizer.variables)]


def standard(run):
    """Preprocessing, validation, stateful callbacks, checkpoints, `evaluate` and `predict`."""
    with run.scope():
        model = new_model(**run.settings.get("compile", {}))
    state = checkpoint.TrainingState(model, preprocessed())
    directory = run.settings.get("checkpoints") or run.directory / "checkpoints"
    manager = checkpoint.TrainingCheckpointManager(state, directory, save=checkpoint.EverySteps(7))
    callbacks = [
        keras.callbacks.LearningRateScheduler(lambda epoch, rate: rate * 0.97),
        keras.callbacks.ReduceLROnPlateau(patience=2, factor=0.8, min_delta=0.02),
        manager.keras_callback(),
        Recorder(run),
    ]
    validation = preprocessed(shuffles=False)
    history = model.fit(
        state.dataset,
        epochs=run.epochs,
        validation_data=validation,
        callbacks=callbacks,
        shuffle=False,
        verbose=0,
    )
    logs = model.evaluate(validation, callbacks=[Recorder(run)], verbose=0, return_dict=True)
    predictions = model.predict(examples()[0], BATCH_SIZE, callbacks=[Recorder(run)], verbose=0)
    return {
        "state": state_of(model),
        "history": history.history,
        "logs": logs,
        "predictions": predictions.tolist(),
    }


def stages(run):
    """Two models and three `fit` calls on one dataset of unknown length, two of them stopped early."""
    with run.scope():
        first, second = new_model(), new_model(steps_per_execution=3)
    dataset = preprocessed().unbatch().filter(lambda x, y: True).batch(BATCH_SIZE)
    stop = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: setattr(
            first, "stop_training", first.optimizer.iterations.numpy() == 15
        )
    )
    quiet = {"shuffle": False, "verbose": 0}
    results = {"one": first.fit(dataset, epochs=5, callbacks=[stop], **quiet).history}
    results["logs"] = first.evaluate(dataset, verbose=0, return_dict=True)
    stop = keras.callbacks.EarlyStopping("loss", min_delta=10.0, patience=2)
    results["two"] = first.fit(dataset, epochs=9, callbacks=[stop], **quiet).history
    first.save_weights(run.directory / "first.weights.h5")
    results["three"] = second.fit(dataset, epochs=run.epochs, callbacks=[Recorder(run)], **quiet).history
    return {**results, "first_state": state_of(first), "state": state_of(second)}


def arrays(run):
    """NumPy input, which Keras shuffles."""
    with run.scope():
        model = new_model()
    history = model.fit(*examples(), BATCH_SIZE, run.epochs, callbacks=[Recorder(run)], verbose=0)
    return {"state": state_of(model), "history": history.history}


class Batches(keras.utils.PyDataset):
    def __len__(self):
        return STEPS_PER_EPOCH

    def __getitem__(self, index):
        return tuple(array[index * BATCH_SIZE : (index + 1) * BATCH_SIZE] for array in examples())


def py_dataset(run):
    with run.scope():
        model = new_model()
    history = model.fit(Batches(), epochs=run.epochs, callbacks=[Recorder(run)], verbose=0)
    return {"state": state_of(model), "history": history.history}


def repeated(run):
    """Epochs that end in the middle of a pass."""
    with run.scope():
        model = new_model()
    dataset, callbacks = preprocessed().repeat(), [Recorder(run)]
    history = model.fit(
        dataset, epochs=run.epochs, steps_per_epoch=8, callbacks=callbacks, shuffle=False, verbose=0
    )
    return {"state": state_of(model), "history": history.history}


def shuffled(run):
    """A shuffle that has no seed unless the program sets a global one."""
    with run.scope():
        model = new_model()
    dataset = tf.data.Dataset.from_tensor_slices(examples()).shuffle(EXAMPLES).batch(BATCH_SIZE)
    if run.settings.get("other_data") == run.task:
        dataset = dataset.map(lambda x, y: (x + 1, y)).unbatch().batch(BATCH_SIZE)
    history = model.fit(dataset, epochs=run.epochs, callbacks=[Recorder(run)], shuffle=False, verbose=0)
    return {"state": state_of(model), "history": history.history}


def slow_input(run):
    """One worker preprocesses slowly."""
    with run.scope():
        model = new_model()
    seconds = 0.04 if run.task == run.settings.get("slow") else 0.0

    def load(x):
        time.sleep(seconds)
        return x

    def preprocess(x, y):
        return tf.ensure_shape(tf.numpy_function(load, [x], tf.float64, stateful=False), [6]), y

    dataset = tf.data.Dataset.from_tensor_slices(examples()).map(preprocess).batch(BATCH_SIZE)
    history = model.fit(dataset, epochs=run.epochs, callbacks=[Recorder(run)], shuffle=False, verbose=0)
    return {"state": state_of(model), "history": history.history}


class Waiting(keras.callbacks.LambdaCallback):
    """Creates a file and waits for another one, after a batch or at the start of `fit`."""

    def __init__(self, created, awaited, batch=None):
        def wait(number=None):
            if number == batch:
                created.touch()
                deadline = time.monotonic() + 120
                while not awaited.exists():
                    assert time.monotonic() < deadline
                    time.sleep(0.02)

        super().__init__(
            on_train_begin=lambda logs: wait(), on_train_batch_end=lambda number, logs: wait(number)
        )


def anchored(run):
    """A second and third `fit`, one of which depends on what the script read after the first."""
    with run.scope():
        model = new_model()
    use, (x, y) = run.settings["use"], examples()
    dataset, saving, quiet = preprocessed(), [], {"shuffle": False, "verbose": 0}
    if run.settings.get("saves"):
        state = checkpoint.TrainingState(model, dataset)
        manager = checkpoint.TrainingCheckpointManager(
            state, run.directory / "checkpoints", save=checkpoint.EverySteps(7)
        )
        dataset, saving = state.dataset, [manager.keras_callback()]
    log = keras.callbacks.CSVLogger(run.directory / "log.csv", append=True)
    first = []
    if run.settings.get("late") == run.task:
        first = [Waiting(run.directory / "restored", run.directory / "second fit")]
    elif run.settings.get("late"):
        first = [Waiting(run.directory / "trained", run.directory / "restored", batch=8)]
    model.fit(dataset, callbacks=[*saving, *first, log], **quiet)
    anchor = model.get_weights()[0]
    if use == "variable":
        anchor = tf.Variable(anchor, trainable=False)
    if use == "map":
        dataset = tf.data.Dataset.from_tensor_slices((x, y)).map(lambda x, y: (x * anchor[:, 0], y))
        dataset = dataset.batch(BATCH_SIZE)

    def penalized(y_true, y_pred):
        return squared_error(y_true, y_pred) + tf.reduce_sum(tf.square(model.weights[0] - anchor))

    def noisy(y_true, y_pred):
        return squared_error(y_true, y_pred + tf.random.normal(tf.shape(y_pred), dtype=y_pred.dtype, seed=1))

    def in_python(y_true, y_pred):
        scale = tf.numpy_function(lambda: np.abs(anchor).sum(), [], y_pred.dtype)
        return squared_error(y_true, y_pred) * tf.reshape(scale, [])

    with run.scope():
        losses = {"loss": penalized, "variable": penalized, "noise": noisy, "python": in_python}
        loss = losses.get(use, squared_error)
        model.compile(keras.optimizers.Adam(0.003), loss)
    (run.directory / "second fit").touch()
    model.fit(dataset, epochs=run.epochs, callbacks=[*saving, Recorder(run), log], **quiet)
    if use == "later labels":
        scaled = tf.data.Dataset.from_tensor_slices((x, y * anchor[0, 0])).batch(BATCH_SIZE)
        model.fit(scaled, **quiet)
    if use == "later loss":
        with run.scope():
            model.compile(keras.optimizers.Adam(0.003), penalized)
        model.fit(dataset, **quiet)
    return {"state": state_of(model)}


class Annealing(keras.callbacks.Callback):
    """Sets the learning rate from an attribute that is not plain data."""

    def __init__(self, use):
        super().__init__()
        self.use, self.output = use, io.StringIO()
        self.rate = types.SimpleNamespace(value=0.003)

    def on_train_batch_end(self, batch, logs=None):
        print(batch, file=self.output)
        if self.use == "changing":
            self.rate.value *= 0.95
        self.model.optimizer.learning_rate.assign(self.rate.value)


def annealed(run):
    with run.scope():
        model = new_model()
    callbacks = [Annealing(run.settings["use"]), Recorder(run)]
    model.fit(preprocessed(), epochs=run.epochs, callbacks=callbacks, shuffle=False, verbose=0)
    return {"state": state_of(model)}


def logged(run):
    """Callbacks that write, after the one that injects faults."""
    with run.scope():
        model = new_model()
    callbacks = [
        Recorder(run),
        keras.callbacks.CSVLogger(run.directory / "log.csv"),
        keras.callbacks.TensorBoard(run.directory / "board", update_freq=1),
    ]
    history = model.fit(preprocessed(), epochs=run.epochs, callbacks=callbacks, shuffle=False, verbose=0)
    return {"state": state_of(model), "history": history.history}


class Run:
    def __init__(self, directory):
        self.directory = pathlib.Path(directory)
        self.settings = json.loads((self.directory / "settings.json").read_text())
        self.epochs = self.settings["epochs"]
        self.task = str(tfdist_ext.cluster.resolve().task)
        self._log = open(self.directory / f"log-{os.getpid()}.jsonl", "a", buffering=1)
        self.strategy = tf.distribute.get_strategy()

    def scope(self):
        return self.strategy.scope()

    def note(self, kind, **fields):
        self._log.write(
            json.dumps({"kind": kind, "by": self.task, "pid": os.getpid(), "at": time.time(), **fields})
            + "\n"
        )

    def inject(self, moment):
        """Sends this process the signal that the settings have for a moment, once per job."""
        name = self.settings.get("faults", {}).get(f"{self.task} {moment}")
        marker = self.directory / f"fault {self.task} {moment}"
        if name and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.Signals[name])


def main(directory):
    keras.config.set_floatx("float64")
    run = Run(directory)
    if devices := run.settings.get("devices"):
        logical = [tf.config.LogicalDeviceConfiguration()] * devices
        tf.config.set_logical_device_configuration(tf.config.list_physical_devices("CPU")[0], logical)
    if run.settings.get("seeded", True):
        keras.utils.set_random_seed(5)
    watched = ("membership_changed", "worker_evicted", "checkpoint_committed", "shares_changed")
    events.subscribe(lambda name, fields: name in watched and run.note(name, **fields))
    if options := run.settings.get("elastic"):
        membership.START_GRACE_SECONDS = run.settings.get("start_grace_seconds", 120)
        evict = options.pop("evict", None)
        elastic = tfdist_ext.Elastic(**options, evict=evict and tfdist_ext.EvictStragglers(**evict))
        # Small buckets, so that a step has several collectives.
        communication = tf.distribute.experimental.CommunicationOptions(bytes_per_pack=2048)
        run.strategy = tfdist_ext.MultiWorkerMirroredStrategy(
            None, communication, elastic=elastic, **run.settings.get("strategy", {})
        )
    elif "strategy" in run.settings:
        run.strategy = tfdist_ext.MultiWorkerMirroredStrategy(**run.settings["strategy"])
    if "strategy" in run.settings:
        run.note(
            "strategy", backend=run.strategy.extended.backend, devices=run.strategy.extended.worker_devices
        )
    if slowdowns := run.settings.get("slowdowns"):
        report, factor = Pace.report, slowdowns[run.strategy.extended.worker_index]
        Pace.report = lambda pace, _, count, *args, **kwargs: report(
            pace, factor * count, count, *args, **kwargs
        )
    try:
        result = globals()[run.settings["program"]](run)
    except tfdist_ext.TfdistError as error:
        run.note("error", type=type(error).__name__, message=str(error))
        raise
    run.note("result", result=keras.tree.map_structure(float, result))


if __name__ == "__main__":
    main(sys.argv[1])
