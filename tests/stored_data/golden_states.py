"""The programs behind the golden checkpoints of the less common kinds of state. They use only API of 0.5.0.

Usage, with a release first on the path and Optuna installed: python golden_states.py golden/RELEASE/states

Each program trains 3 epochs of 4 batches in the working directory, and saves every 6 steps.
"""

import contextlib
import itertools
import json
import os
import pathlib
import random
import shutil
import sys
import tempfile
import types

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tfdist_ext import checkpoint
from tfdist_ext._src.tools.scripts import checkpoints
from tfdist_ext.testing import WorkerPool

X = np.cos(np.arange(48).reshape(16, 3) ** 2).round(2).astype("float32")
Y = (X[:, :1] - X[:, 1:2] * X[:, 2:]).round(2)
# Checkpoints record the name of a log file, so it is relative.
CHECKPOINTS, LOG = "checkpoints", "log.csv"


def _dense(units, name, **more):
    return keras.layers.Dense(
        units, kernel_initializer=keras.initializers.GlorotUniform(1), name=name, **more
    )


def _model(optimizer=None):
    model = keras.Sequential([keras.Input((3,)), _dense(1, "output")], name="model")
    model.compile(optimizer or keras.optimizers.SGD(0.1, momentum=0.5), "mse")
    return model


def _examples():
    return tf.data.Dataset.from_tensor_slices((X, Y))


def _manager(state):
    return checkpoint.TrainingCheckpointManager(
        state, CHECKPOINTS, save=checkpoint.EverySteps(6), asynchronous=False, stop_on_sigterm=False
    )


def _flat(values):
    return np.concatenate([np.ravel(value) for value in values]).tolist()


def _fit(model, on_step, *data, callbacks, epochs=3, **more):
    hook = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: on_step())
    history = model.fit(
        *data, epochs=epochs, shuffle=False, verbose=0, callbacks=[hook, *callbacks], **more
    ).history
    return {"weights": _flat(model.get_weights()), **history}


def _logged():
    header, *rows = pathlib.Path(LOG).read_text().splitlines()
    assert header.startswith("epoch,loss")
    return [[float(value) for value in row.split(",") if value != "NA"] for row in rows]


class Tally:
    """A sum that is no variable."""

    def __init__(self):
        self.total = np.zeros(2)

    def state_dict(self):
        return {"total": self.total}

    def load_state_dict(self, state):
        self.total = state["total"]


def averaged(on_step, epochs=3):
    """The end of `fit` replaces the weights with their moving average, changes an object and draws a number."""
    model, tally = _model(keras.optimizers.SGD(0.1, use_ema=True, ema_momentum=0.8)), Tally()

    def draw(*_):
        tally.total = tally.total + np.random.rand(2)

    manager = _manager(checkpoint.TrainingState(model, tally=tally))
    callbacks = [
        keras.callbacks.LambdaCallback(on_epoch_end=draw, on_train_end=draw),
        manager.keras_callback(),
    ]
    result = _fit(model, on_step, X, Y, batch_size=4, epochs=epochs, callbacks=callbacks)
    return result | {"tally": tally.total.tolist(), "next_draw": np.random.rand()}


def best(on_step, epochs=3):
    """The end of `fit` returns to the weights of the first epoch."""
    model = _model()
    stopping = keras.callbacks.EarlyStopping("loss", min_delta=100, patience=9, restore_best_weights=True)
    callbacks = [stopping, _manager(checkpoint.TrainingState(model)).keras_callback()]
    return _fit(model, on_step, X, Y, batch_size=4, epochs=epochs, callbacks=callbacks)


class Halving(keras.callbacks.Callback):
    def on_train_end(self, logs=None):
        self.model.set_weights([weight / 2 for weight in self.model.get_weights()])


def edited(on_step, epochs=3, in_two_calls=False):
    """The end of `fit` edits the weights. More epochs continue from the edit, as a second call does."""
    model = _model()
    callbacks = [Halving(), _manager(checkpoint.TrainingState(model)).keras_callback()]
    arguments = {"batch_size": 4, "callbacks": callbacks}
    if not in_two_calls:
        return _fit(model, on_step, X, Y, epochs=epochs, **arguments)
    first = _fit(model, on_step, X, Y, epochs=2, **arguments)
    second = _fit(model, on_step, X, Y, epochs=epochs, initial_epoch=2, **arguments)
    return second | {"loss": first["loss"] + second["loss"]}


class LossTally(Tally, keras.callbacks.Callback):
    def __init__(self):
        keras.callbacks.Callback.__init__(self)
        Tally.__init__(self)

    def on_train_batch_end(self, batch, logs=None):
        self.total = self.total + np.array([1, logs["loss"]]) / 12


def stopped(on_step, stop_at=None, continue_stopped=True):
    """A callback stops `fit` within an epoch, whose partial row is then in the log file."""
    model, tally = _model(), LossTally()

    def stop(batch, logs):
        model.stop_training = int(model.optimizer.iterations) == stop_at

    state = checkpoint.TrainingState(model, _examples().shuffle(16, seed=3).batch(4))
    callbacks = [
        keras.callbacks.LambdaCallback(on_train_batch_end=stop),
        keras.callbacks.CSVLogger(LOG),
        tally,
        _manager(state).keras_callback(continue_stopped=continue_stopped),
    ]
    # Validation resets the metrics, so only `stopped_within` has those of the partial epoch.
    result = _fit(model, on_step, state.dataset, callbacks=callbacks, validation_data=(X[:4], Y[:4]))
    return result | {"log": _logged(), "tally": tally.total.tolist()}


def custom_loop(on_step):
    """A loop without `fit` saves its iterator and each kind of object, and uses every global generator."""
    model = keras.Sequential([keras.Input((3,)), _dense(1, "output")], name="model")
    optimizer, mean, tally = keras.optimizers.SGD(0.1, momentum=0.5), keras.metrics.Mean(), Tally()
    scale, noise = tf.Variable(0.1), tf.random.Generator.from_seed(2)
    tf.random.get_global_generator().reset_from_seed(3)
    objects = {"optimizer": optimizer, "scale": scale, "noise": noise, "mean": mean, "tally": tally}
    dataset = _examples().repeat(3).shuffle(8, seed=3, reshuffle_each_iteration=False).batch(4)
    state = checkpoint.TrainingState(model, dataset, input_position="iterator", **objects)
    manager = _manager(state)
    manager.restore_or_initialize()
    for x, y in state.dataset:
        draws = noise.uniform(()) + tf.random.get_global_generator().uniform(()) + keras.random.uniform(())
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean((model(x + scale * draws) - y) ** 2)
        optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)
        mean.update_state(loss)
        scale.assign(scale * 0.9)
        tally.total = tally.total + np.array([random.random(), np.random.rand()])
        on_step()
        manager.save_if_due(state.step + 1)
    manager.wait()
    return {"weights": _flat([*model.get_weights(), scale, mean.result()]), "tally": tally.total.tolist()}


class Adversaries(keras.Model):
    """Has two optimizers, and variables that Keras does not track."""

    def __init__(self):
        super().__init__(name="adversaries")
        self.maker, self.critic = _dense(1, "maker"), _dense(1, "critic", activation="tanh")
        self.maker.build((None, 3))
        self.critic.build((None, 1))
        self.seeds, self.mean = keras.random.SeedGenerator(2), keras.metrics.Mean(name="loss")
        self.scales = [tf.Variable(1.0)]
        self.schedule = types.SimpleNamespace(noise=tf.Variable(0.5))
        self.built = True

    def compile(self):
        super().compile()
        self.maker_optimizer = keras.optimizers.SGD(0.1, momentum=0.5)
        self.critic_optimizer = keras.optimizers.Adam(0.02)

    def call(self, x):
        return self.maker(x)

    def train_step(self, data):
        x, y = data
        x += self.schedule.noise * keras.random.uniform((3,), seed=self.seeds)
        with tf.GradientTape(persistent=True) as tape:
            made = tf.reduce_mean(self.critic(self.maker(x)))
            maker_loss, critic_loss = -made * self.scales[0], made - tf.reduce_mean(self.critic(y))
        for optimizer, layer, loss in [
            (self.maker_optimizer, self.maker, maker_loss),
            (self.critic_optimizer, self.critic, critic_loss),
        ]:
            optimizer.apply(tape.gradient(loss, layer.trainable_variables), layer.trainable_variables)
        self.scales[0].assign(self.scales[0] * 0.9)
        self.schedule.noise.assign(self.schedule.noise * 0.8)
        self.mean.update_state(critic_loss)
        return {"loss": self.mean.result()}


def two_optimizers(on_step):
    """A custom step builds its optimizers when it first runs, and `fit` saves its iterator."""
    model = Adversaries()
    model.compile()
    dataset = _examples().shuffle(8, seed=3, reshuffle_each_iteration=False).batch(4)
    state = checkpoint.TrainingState(model, dataset, input_position="iterator")
    return _fit(model, on_step, state.dataset, callbacks=[_manager(state).keras_callback()])


class NoisyBatches(keras.utils.PyDataset):
    def __init__(self, seed):
        super().__init__()
        self.generator, self.order = np.random.default_rng(seed), np.arange(16)

    def __len__(self):
        return 4

    def __getitem__(self, index):
        rows = self.order[4 * index : 4 * index + 4]
        return X[rows] + self.generator.random(3, "float32") / 4, Y[rows]

    def on_epoch_end(self):
        self.generator.shuffle(self.order)


def _fit_without_dataset(on_step, data, callbacks=(), **more):
    model = _model()
    callbacks = [*callbacks, _manager(checkpoint.TrainingState(model)).keras_callback()]
    return _fit(model, on_step, data, callbacks=callbacks, **more)


def py_dataset(on_step):
    """Training and validation read a `PyDataset`. The log file has a row from after the checkpoint."""
    callbacks = [keras.callbacks.CSVLogger(LOG)]
    result = _fit_without_dataset(on_step, NoisyBatches(1), callbacks, validation_data=NoisyBatches(2))
    return result | {"log": _logged()}


def generator(on_step):
    """One pass over a generator spans all epochs. Each validation reads other examples."""

    def batches(draws):
        while True:
            rows = draws.integers(16, size=4)
            yield X[rows], Y[rows]

    noise = tf.random.Generator.from_seed(2)
    validation = _examples().shuffle(16, seed=3).take(8).batch(4).map(lambda x, y: (x + noise.uniform(()), y))
    data = batches(np.random.default_rng(1))
    return _fit_without_dataset(on_step, data, steps_per_epoch=4, validation_data=validation)


def from_generator(on_step):
    """A dataset draws its order from NumPy's global generator."""

    def batches():
        for rows in np.random.permutation(16).reshape(4, 4):
            yield X[rows], Y[rows]

    specs = tf.TensorSpec((4, 3)), tf.TensorSpec((4, 1))
    dataset = tf.data.Dataset.from_generator(batches, output_signature=specs)
    return _fit_without_dataset(on_step, dataset.apply(tf.data.experimental.assert_cardinality(4)))


def unseeded(on_step):
    """Only the checkpoint has the seed of the shuffle. A function of the dataset changes a variable."""
    tf.random.set_seed(None)
    noise = tf.random.Generator.from_seed(2)
    dataset = _examples().shuffle(16).batch(4).map(lambda x, y: (x + noise.uniform(()) / 4, y))
    return _fit_without_dataset(on_step, dataset)


def adapted(on_step, texts=("a b", "a c c", "a d", "b a")):
    """The model has IDF weights and a LoRA scale, which are no variables."""
    words = keras.layers.TextVectorization(output_mode="tf_idf", name="words")
    words.adapt(list(texts))
    output = _dense(1, "output", lora_rank=1, lora_alpha=2)
    model = keras.Sequential([keras.Input((), dtype="string"), words, output], name="model")
    model.compile(keras.optimizers.SGD(0.05), "mse")
    dataset = tf.data.Dataset.from_tensor_slices((["a b", "c", "d d", "b c"] * 4, Y)).batch(4)
    state = checkpoint.TrainingState(model, dataset)
    return _fit(model, on_step, state.dataset, callbacks=[_manager(state).keras_callback()])


def compressed(on_step):
    """Each of two workers has a remainder of its gradients that it has not sent."""
    compression = tfdist_ext.TopK(fraction=0.25, min_elements=4)
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(compression=compression)
    with strategy.scope():
        layers = [_dense(4, "hidden", activation="tanh"), _dense(1, "output")]
        model = keras.Sequential([keras.Input((3,)), *layers], name="model")
        model.compile(keras.optimizers.SGD(0.05), "mse")
    state = checkpoint.TrainingState(model, _examples().batch(4))
    return _fit(model, on_step, state.dataset, callbacks=[_manager(state).keras_callback()])


class Monitor(keras.callbacks.Callback):
    """Holds a variable, a generator, and a list that the script shares."""

    def __init__(self, seen):
        super().__init__()
        self.seen, self.total, self.generator = seen, tf.Variable(0.0), np.random.default_rng(1)

    def on_epoch_end(self, epoch, logs=None):
        self.seen.append(float(self.total.assign_add(logs["loss"] * self.generator.random())))


def search(on_step):
    """A script under `train --checkpoints` reports to a trial of a study that a restart creates anew."""
    import optuna

    checkpoints.resume_every_fit(CHECKPOINTS, every_steps=6)
    trial, seen = optuna.create_study().ask(), []
    report = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda epoch, logs: trial.report(logs["loss"], epoch)
    )
    result = _fit(_model(), on_step, X, Y, batch_size=4, callbacks=[report, Monitor(seen)])
    reports = trial.study.get_trials(deepcopy=False)[0].intermediate_values
    return result | {"seen": seen, "reports": [list(one) for one in reports.items()]}


def saved_files(on_step):
    """From 0.6.0 on, a finished call keeps the file of its callback, and its passes over shuffled validation data."""
    model, validation = _model(), _examples().shuffle(16, seed=1).batch(4)
    saver = keras.callbacks.ModelCheckpoint("best.weights.h5", save_weights_only=True)
    callbacks = [saver, _manager(checkpoint.TrainingState(model)).keras_callback()]
    arguments = {
        "batch_size": 4,
        "callbacks": callbacks,
        "validation_data": validation,
        "validation_steps": 1,
    }
    _fit(model, on_step, X, Y, epochs=1, **arguments)
    loaded = _model()
    loaded.load_weights("best.weights.h5")
    return _fit(model, on_step, X, Y, initial_epoch=1, **arguments) | {"loaded": _flat(loaded.get_weights())}


def stock_replicas(on_step):
    """From 0.6.0 on, each replica of TensorFlow's strategy has its own statistics and accumulated gradients."""
    strategy = tf.distribute.MirroredStrategy(["CPU:0", "CPU:1"], tf.distribute.ReductionToOneDevice())
    with strategy.scope():
        layers = [keras.layers.BatchNormalization(name="norm"), _dense(1, "output")]
        model = keras.Sequential([keras.Input((3,)), *layers], name="model")
        optimizer = keras.optimizers.SGD(0.1, gradient_accumulation_steps=4, clipnorm=0.5)
        optimizer.build(model.trainable_variables)

    def step(x, y):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum((model(x, training=True) - y) ** 2) / 16
        optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)

    def halves(context):
        return tuple(tf.constant(one[context.replica_id_in_sync_group :: 2]) for one in (X, Y))

    state = checkpoint.TrainingState(model, optimizer=optimizer, strategy=strategy, allow_missing=["input"])
    manager = _manager(state)
    manager.restore_or_initialize()
    while state.step < 12:
        strategy.run(step, strategy.experimental_distribute_values_from_function(halves))
        on_step()
        manager.save_if_due(state.step + 1)
    return {"copies": _flat(copy for one in model.variables for copy in one.value.values)}


# The arguments of the runs that end by themselves. The files of the other programs are those during step 9.
FIRST_RUNS = {
    "averaged": {"epochs": 2},
    "best": {"epochs": 2},
    "edited": {"epochs": 2},
    "stopped": {"stop_at": 6},
}
SETUPS = (
    *FIRST_RUNS,
    "custom_loop",
    "two_optimizers",
    "py_dataset",
    "generator",
    "from_generator",
    "unseeded",
    "adapted",
    "compressed",
    "search",
    "saved_files",
    "stock_replicas",
)


def num_workers(setup):
    return 2 if setup == "compressed" else 1


def num_devices(setup):
    return 2 if setup == "stock_replicas" else 1


def _copy(directory, target):
    shutil.copytree(directory, target, ignore=shutil.ignore_patterns(".*"))


def train(setup, directory, copy_to=None, interrupts=False, **arguments):
    """Runs a program in a directory. Returns its result, and the number of steps that it has trained."""
    steps = itertools.count(1)

    def on_step():
        if next(steps) == 9:
            if interrupts:
                raise InterruptedError
            if copy_to:
                _copy(directory, copy_to)

    before, result = pathlib.Path.cwd(), None
    keras.utils.set_random_seed(1)
    os.chdir(directory)
    try:
        with contextlib.suppress(*[InterruptedError] * interrupts):
            result = globals()[setup](on_step, **arguments)
    finally:
        os.chdir(before)
        tf.random.set_seed(None)
    return {"result": result, "num_steps": next(steps) - 1, "package": tfdist_ext.__file__}


def _write(pool, setup, target):
    def run(keep=False, copy_to=None, **arguments):
        with tempfile.TemporaryDirectory() as directory:
            outcome, *_ = pool.run(
                "golden_states:train",
                num_workers=num_workers(setup),
                devices=num_devices(setup),
                fresh=True,
                timeout_seconds=300,
                per_worker=[{"copy_to": copy_to}, {}][: num_workers(setup)],
                setup=setup,
                directory=directory,
                **arguments,
            )
            assert outcome["package"] == tfdist_ext.__file__
            if keep:
                _copy(directory, target)
        return outcome["result"]

    if setup in FIRST_RUNS:
        stored = {"first_run": run(keep=True, **FIRST_RUNS[setup])}
        stored["uninterrupted"] = run(in_two_calls=True) if setup == "edited" else run()
        # Only the last checkpoint is read.
        for earlier in sorted(target.glob("*/checkpoint-*"))[:-1]:
            shutil.rmtree(earlier)
    elif setup == "search":  # It saves in the background, so a copy during training could be incomplete.
        run(keep=True, interrupts=True)
        stored = {"uninterrupted": run()}
    else:
        stored = {"uninterrupted": run(copy_to=str(target))}
    target.with_suffix(".json").write_text(json.dumps(stored) + "\n")


if __name__ == "__main__":
    print("Writing with", tfdist_ext.__file__)
    with WorkerPool() as workers:
        for name in SETUPS:
            folder = pathlib.Path(sys.argv[1]).resolve() / name
            if not folder.with_suffix(".json").exists():
                _write(workers, name, folder)
