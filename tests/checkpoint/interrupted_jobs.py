"""A float64 job whose `fit` is interrupted and then called again."""

import signal

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState
from tfdist_ext.update_policies import BoundedStaleness

X = np.random.default_rng(0).normal(size=(20, 3))


def press():
    signal.raise_signal(signal.SIGINT)


def at(hook, number, action=press):
    """Returns a callback that acts in the n-th call of a hook."""
    calls = iter(range(1, 1000))
    callback = keras.callbacks.LambdaCallback()
    setattr(callback, hook, lambda *args, **kwargs: next(calls) == number and action())
    return callback


class Count(keras.callbacks.Callback):
    def __init__(self):
        super().__init__()
        self.steps = self.epochs = self.setting = 0

    def on_train_batch_end(self, batch, logs=None):
        self.steps += 1

    def on_epoch_end(self, epoch, logs=None):
        self.epochs += 1


def shuffled(examples):
    return examples.shuffle(20, seed=2).batch(4)


class Job:
    """Three epochs of five steps. With `pipeline=None`, it reads arrays."""

    def __init__(self, directory, strategy=None, pipeline=shuffled, size=1, every=100, **arguments):
        keras.utils.set_random_seed(1)
        self.directory, self.every, self.arguments, self.count = directory, every, arguments, Count()
        self.data = pipeline and pipeline(tf.data.Dataset.from_tensor_slices((X, X[:, :1])))
        if pipeline:
            next(iter(self.data))  # Looking at a batch advances the shuffle.
        with (strategy or tf.distribute.get_strategy()).scope():
            layers = [keras.layers.Dropout(0.3, dtype="float64"), keras.layers.Dense(1, dtype="float64")]
            self.model = keras.Sequential([keras.Input((3,), dtype="float64"), *layers])
            self.model.compile(
                "adam", keras.losses.MeanSquaredError(dtype="float64"), steps_per_execution=size
            )
        self.new_manager()

    def new_manager(self):
        self.state = TrainingState(self.model, self.data)
        self.manager = TrainingCheckpointManager(self.state, self.directory, save=EverySteps(self.every))
        self.callback = self.manager.keras_callback()

    def fit(self, before=(), after=(), **arguments):
        arrays = {"x": X, "y": X[:, :1], "batch_size": 4}
        data = arrays if self.data is None else {"x": self.state.dataset, "shuffle": False}
        callbacks = [*before, self.callback, self.count, *after]
        arguments = {"epochs": 3, "verbose": 0, "callbacks": callbacks, **data, **self.arguments, **arguments}
        history = self.model.fit(**arguments)
        variables = [one.numpy() for one in (*self.model.variables, *self.model.optimizer.variables)]
        return variables, history.epoch, history.history, self.count.steps, self.count.epochs, self.state.step

    def fail(self, *args, error=KeyboardInterrupt, **kwargs):
        previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background shell ignores it.
        try:
            with pytest.raises(error):
                self.fit(*args, **kwargs)
            assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
        finally:
            signal.signal(signal.SIGINT, previous)


def assert_resumes(directory, **arguments):
    """Interrupts a job twice, uses its model and its data in between, and compares it with an uninterrupted one."""
    expected = Job(f"{directory}/whole", **arguments).fit()
    job = Job(f"{directory}/interrupted", **arguments)
    job.fail([at("on_train_batch_end", 2)])
    assert job.manager.steps() == [int(job.model.optimizer.iterations)]
    if job.data is not None:
        job.model.evaluate(job.state.dataset, steps=2, verbose=0)
        job.model.predict(job.data, steps=2, verbose=0)
    job.fail([at("on_train_batch_begin", 4)])
    job.new_manager()
    np.testing.assert_equal(job.fit(), expected)


def on_servers(cluster, directory, size):
    resolver = tfdist_ext.cluster.in_process(*cluster)
    strategy = tfdist_ext.ParameterServerStrategy(resolver, update_policy=BoundedStaleness(0))
    assert_resumes(directory, strategy=strategy, size=size)
    strategy = tfdist_ext.ParameterServerStrategy(resolver, update_policy=tfdist_ext.Asynchronous())
    job = Job(f"{directory}/asynchronous", strategy, size=size)
    job.fail([at("on_train_batch_end", 2)])
    job.model.optimizer.learning_rate = 0.5
    job.fit()
    return int(job.model.optimizer.iterations), float(job.model.optimizer.learning_rate)


def on_workers(directory):
    strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    expected = Job(f"{directory}/whole", strategy).fit()
    job = Job(f"{directory}/interrupted", strategy, every=4)
    steps = []
    for ranks in ([0, 1], [1], [0]):
        job.fail([at("on_train_batch_end", 2, press if strategy.process_group.rank in ranks else int)])
        assert job.manager.steps()[-1] == int(job.model.optimizer.iterations)
        steps.append(job.state.step)
    np.testing.assert_equal(job.fit(), expected)
    return steps
