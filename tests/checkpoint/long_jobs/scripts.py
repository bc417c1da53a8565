"""Generates training scripts of one to three phases, and runs them with interruptions."""

import dataclasses
import functools
import pathlib
import random

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tests.checkpoint.jobs import Seen
from tfdist_ext.checkpoint import EverySteps, LatestN, TrainingCheckpointManager, TrainingState

NUM_BATCHES = 4
OPTIMIZERS = {
    "adam": lambda: keras.optimizers.Adam(0.02),
    "momentum": lambda: keras.optimizers.SGD(0.03, momentum=0.7),
    "ema": lambda: keras.optimizers.SGD(0.05, use_ema=True, ema_momentum=0.6),
}
INPUTS = ("ordered", "shuffled", "unknown length", "repeated")
ACTIONS = (
    "compile",
    "unfreeze",
    "divide rate",
    "load_weights",
    "lora",
    "anchor",
    "evaluate",
    "predict",
    "save",
)


@dataclasses.dataclass
class Phase:
    actions: list[str]
    optimizer: str
    epochs: int
    continues_epochs: bool
    stops_early: bool
    validates: bool


@dataclasses.dataclass
class Script:
    input: str
    has_dropout: bool
    save_every: int
    restores_first: bool
    phases: list[Phase]
    # Each restart is interrupted at this fraction of the steps and of the gaps between phases.
    interruptions: list[float]
    steps_per_execution: int = 1


def generate(seed):
    rng = random.Random(seed)
    phases = [
        Phase(
            actions=rng.sample(ACTIONS, rng.randint(1, 4)) if number else [],
            optimizer=rng.choice(sorted(OPTIMIZERS)),
            epochs=rng.randint(1, 3),
            continues_epochs=rng.random() < 0.5,
            stops_early=rng.random() < 0.3,
            validates=rng.random() < 0.2,
        )
        for number in range(rng.choice([1, 2, 2, 3, 3]))
    ]
    interruptions = sorted(rng.random() ** 0.5 for _ in range(rng.randint(1, 2)))
    return Script(
        rng.choice(INPUTS), rng.random() < 0.4, rng.randint(1, 5), rng.random() < 0.25, phases, interruptions
    )


class Interrupted(Exception):
    pass


def make_dataset(kind):
    x = np.random.default_rng(0).normal(size=(NUM_BATCHES * 6 - 1, 3))
    dataset = tf.data.Dataset.from_tensor_slices((x, np.sin(x.sum(1, keepdims=True))))
    if kind == "repeated":
        dataset = dataset.repeat()
    if kind != "ordered":
        dataset = dataset.shuffle(len(x), seed=5)
    if kind == "unknown length":
        dataset = dataset.filter(lambda x, y: True)
    return dataset.batch(6), x


class Run:
    """One process's attempt at a script. `interrupt_at` is one of the `points` of the uninterrupted run."""

    def __init__(self, script, strategy, folder, *, checkpoints=True, interrupt_at=None):
        keras.utils.set_random_seed(1)
        self.script, self.strategy, self.folder, self.interrupt_at = script, strategy, folder, interrupt_at
        self.points, self.results, self.seen = [], [], Seen()
        with strategy.scope():
            self.base = keras.layers.Dense(4, "tanh", trainable=False)
            dropout = [keras.layers.Dropout(0.2, seed=2)] if script.has_dropout else []
            self.model = keras.Sequential([keras.Input((3,)), self.base, *dropout, keras.layers.Dense(1)])
        self.compile(script.phases[0].optimizer)
        self.dataset, self.x = make_dataset(script.input)
        self.manager = None
        if checkpoints:
            state = TrainingState(self.model, self.dataset)
            self.manager = TrainingCheckpointManager(
                state, folder / "checkpoints", save=EverySteps(script.save_every), keep=LatestN(1)
            )
            self.dataset = state.dataset

    def compile(self, optimizer, loss="mse"):
        with self.strategy.scope():
            size = self.script.steps_per_execution
            self.model.compile(OPTIMIZERS[optimizer](), loss, metrics=["mae"], steps_per_execution=size)

    def passes(self, *point):
        self.points.append(point)
        if point == self.interrupt_at:
            raise Interrupted

    def run(self):
        """Returns what the script has computed, or None if it was interrupted."""
        try:
            if self.manager and self.script.restores_first:
                self.manager.restore_or_initialize()
            next_epoch = 0
            for number, phase in enumerate(self.script.phases):
                for action in phase.actions:
                    self.act(action, phase)
                self.passes(number, "before")
                history = self.fit(number, phase, next_epoch if phase.continues_epochs else 0)
                self.results.append((history.epoch, history.history, self.model.get_weights()))
                next_epoch = history.epoch[-1] + 1
            self.passes("end")
        except Interrupted:
            return None
        finally:
            if self.manager:
                self.manager.wait()
        return [self.results, [variable.numpy() for variable in self.model.optimizer.variables]]

    def fit(self, number, phase, first_epoch):
        epochs = []
        callbacks = [
            keras.callbacks.LambdaCallback(
                on_epoch_begin=lambda epoch, logs: epochs.append(epoch),
                on_train_batch_end=lambda batch, logs: self.passes(number, epochs[-1], batch),
            )
        ]
        if phase.stops_early:  # After the second epoch, with the weights of the first.
            callbacks.append(
                keras.callbacks.EarlyStopping("loss", min_delta=1e9, patience=1, restore_best_weights=True)
            )
        return self.model.fit(
            self.dataset,
            epochs=first_epoch + phase.epochs,
            initial_epoch=first_epoch,
            steps_per_epoch=3 if self.script.input == "repeated" else None,
            validation_data=make_dataset("ordered")[0] if phase.validates else None,
            callbacks=[self.seen, *callbacks, *([self.manager.keras_callback()] if self.manager else [])],
            shuffle=False,
            verbose=0,
        )

    def act(self, action, phase):
        model = self.model
        if action == "compile":
            self.compile(phase.optimizer)
        elif action == "unfreeze":
            self.base.trainable = True
            self.compile(phase.optimizer)
        elif action == "lora" and not self.base.lora_enabled:
            self.base.trainable = True
            with self.strategy.scope():
                self.base.enable_lora(2, a_initializer=keras.initializers.RandomNormal(seed=3))
            self.compile(phase.optimizer)
        elif action == "divide rate":
            model.optimizer.learning_rate.assign(model.optimizer.learning_rate.numpy() / 3)
        elif action == "load_weights":
            head, path = (
                model.layers[-1],
                self.folder / f"head-{id(self)}-{random.SystemRandom().random()}.weights.h5",
            )
            with self.strategy.scope():
                only_head = keras.Sequential([keras.Input((4,)), head])
            head.set_weights([weight / 2 for weight in head.get_weights()])
            only_head.save_weights(path)
            head.set_weights([weight * 0 for weight in head.get_weights()])
            only_head.load_weights(path)
        elif action == "anchor":  # The loss holds a value of the weights with which the previous phase ended.
            offset = float(model.layers[-1].get_weights()[0].sum())
            self.compile(
                phase.optimizer, lambda y, outputs: tf.reduce_mean((y + offset - outputs) ** 2, axis=1)
            )
        elif action == "evaluate":
            steps = 2 if self.script.input == "repeated" else None
            self.results.append(model.evaluate(self.dataset, steps=steps, verbose=0))
        elif action == "predict":
            self.results.append(model.predict(self.x, verbose=0))
        elif action == "save" and self.manager:
            self.manager.save()


@functools.cache
def servers():
    cluster = tfdist_ext.cluster.in_process(num_workers=2, num_ps=2)
    return tfdist_ext.ParameterServerStrategy(cluster, update_policy=tfdist_ext.BoundedStaleness(0))


def strategy_for(where):
    if where == "one device":
        return tf.distribute.get_strategy()
    return servers() if where == "parameter servers" else tfdist_ext.MultiWorkerMirroredStrategy()


def check(seed, where, folder, steps_per_execution=1):
    """Asserts that an interrupted script computes what it does without interruptions and without checkpoints."""
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    try:
        script, strategy, folder = generate(seed), strategy_for(where), pathlib.Path(folder)
        script.steps_per_execution = steps_per_execution
        # Keras' LoRA weights are always float32, and parameter servers
        # count the orders of unknown lengths differently. Such scripts are compared with a run under the same strategy.
        is_portable = not any("lora" in phase.actions for phase in script.phases)
        is_portable &= where != "parameter servers" or script.input in ("ordered", "shuffled")
        reference = Run(
            script, strategy_for("one device") if is_portable else strategy, folder, checkpoints=False
        )
        expected = reference.run()
        points = [reference.points[int(part * len(reference.points))] for part in script.interruptions]
        for point in dict.fromkeys(points):
            assert Run(script, strategy, folder, interrupt_at=point).run() is None, f"{point} was not reached"
        resumed = Run(script, strategy, folder)
        found = resumed.run()
        message = f"{script}, interrupted at {points}"
        keras.tree.assert_same_structure(found, expected)
        for one, other in zip(keras.tree.flatten(found), keras.tree.flatten(expected), strict=True):
            # Replicas sum in another order: about 40 float64 steps of 1e-16 each, amplified by Adam.
            np.testing.assert_allclose(one, other, rtol=0, atol=1e-11, err_msg=message)
        # Only the steps since the last checkpoint are repeated.
        later = [point for point in reference.points[reference.points.index(points[-1]) :] if len(point) == 3]
        assert len(resumed.seen.batches) <= len(later) + script.save_every, message
    finally:
        keras.config.set_floatx("float32")
        keras.config.set_dtype_policy("float32")
