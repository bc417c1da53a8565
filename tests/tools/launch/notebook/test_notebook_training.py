"""Trains with `notebook_launcher`, from definitions that have no source file, as in a notebook."""

import linecache
import os
import signal

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext import checkpoint, notebook_launcher
from tfdist_ext._src.tools.launch.notebook import cell_job, transfer

pytestmark = pytest.mark.processes
CELL = """\
import numpy as np, tensorflow as tf, tfdist_ext
from tensorflow import keras

x = np.random.default_rng(0).random((32, 4), "float32")

@tf.function
def double(values):
    if tf.size(values) >= 0:  # AutoGraph needs the source for this.
        values = 2 * values
    return values

class Double(keras.layers.Layer):
    def call(self, values):
        return double(values)

def squared_error(labels, outputs):
    return tf.reduce_mean((labels - outputs) ** 2, -1)

def train(strategy, epochs=2, callbacks=()):
    with strategy.scope():
        layers = [keras.layers.Dense(64), keras.layers.Dropout(0.3), keras.layers.Dense(1), Double()]
        model = keras.Sequential([keras.Input((4,)), *layers])
        model.compile(keras.optimizers.SGD(momentum=0.5), squared_error)
    data = tf.data.Dataset.from_tensor_slices(x).map(lambda row: (row, row[:1])).batch(16)
    return model, model.fit(data, epochs=epochs, shuffle=False, callbacks=list(callbacks)), model.weights
"""


@pytest.fixture
def train(monkeypatch):
    file, names = "/no/such/cell.py", {"__name__": "__main__"}
    monkeypatch.setitem(linecache.cache, file, (len(CELL), None, CELL.splitlines(keepends=True), file))
    exec(compile(CELL, file, "exec"), names)
    return names["train"]


@pytest.mark.parametrize("shard_weights", [False, pytest.param(True, marks=pytest.mark.full)])
def test_two_workers_equal_one_device(train, shard_weights, capsys):
    keras.utils.set_random_seed(1)
    expected, expected_history, _ = train(tf.distribute.get_strategy())
    capsys.readouterr()
    model, history, weights = notebook_launcher(
        lambda: train(
            tfdist_ext.MultiWorkerMirroredStrategy(match_single_device=True, shard_weights=shard_weights)
        )
    )
    np.testing.assert_allclose(history.history["loss"], expected_history.history["loss"], rtol=1e-5)
    for *returned, wanted in zip(model.get_weights(), weights, expected.get_weights(), strict=True):
        np.testing.assert_allclose(returned, [wanted, wanted], atol=1e-6)
    assert type(model.layers[-1]) is type(expected.layers[-1]) and int(model.optimizer.iterations) == 4
    printed = capsys.readouterr()
    assert printed.out.count("Epoch 2/2") == 1 and "separate model" not in printed.err


@pytest.mark.full
def test_parameter_servers_return_the_model(train):
    model, history, weights = notebook_launcher(
        lambda: train(tfdist_ext.ParameterServerStrategy()), num_workers=1, num_ps=1
    )
    assert history.epoch == [0, 1] and int(model.optimizer.iterations) == 4
    np.testing.assert_equal(model.get_weights(), weights)


@pytest.mark.full
def test_training_without_a_strategy_warns(train, capsys):
    notebook_launcher(lambda: train(tf.distribute.get_strategy())[1])
    assert capsys.readouterr().err.count("the function creates no multi-worker strategy") == 1


@pytest.mark.full
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_failure_during_fit_names_its_worker(train, is_killed):
    def fail(epoch, logs):
        if epoch and tfdist_ext.cluster.resolve().task.index:
            return os.kill(os.getpid(), signal.SIGKILL) if is_killed else 1 / 0

    def function():
        train(
            tfdist_ext.MultiWorkerMirroredStrategy(), 3, [keras.callbacks.LambdaCallback(on_epoch_begin=fail)]
        )

    message = (
        "was killed" if is_killed else r"raised.*line 25, in train\n +return model, model.fit.*ZeroDivision"
    )
    with pytest.raises(tfdist_ext.TaskFailedError, match=f"(?s)^worker:1 {message}"):
        notebook_launcher(function)


@pytest.mark.full
def test_keras_settings_are_inherited(monkeypatch):
    custom = type("Custom", (keras.Layer,), {"__module__": "__main__"})
    monkeypatch.setitem(keras.saving.get_custom_objects(), "cell>Custom", custom)

    def settings():
        return (
            keras.config.floatx(),
            keras.config.dtype_policy().name,
            keras.saving.get_registered_name(custom),
        )

    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("mixed_bfloat16")
    try:
        assert notebook_launcher(settings, num_workers=1) == ("float64", "mixed_bfloat16", "cell>Custom")
    finally:
        keras.config.set_floatx("float32")
        keras.config.set_dtype_policy("float32")


@pytest.mark.parametrize(
    ("create", "remedy"),
    [
        (keras.Sequential, "strategy.scope"),
        (keras.optimizers.SGD, "strategy.scope"),
        (lambda: [tf.Variable(1.0)], "strategy.scope"),
        (lambda: tf.data.Dataset.range(2), "from NumPy arrays or files"),
        (tf.distribute.get_strategy, "Create it inside the function"),
        (lambda: tf.ones(2), "Use a NumPy array"),
    ],
)
def test_objects_of_the_kernel_are_rejected_by_name(create, remedy):
    captured = create()
    with pytest.raises(TypeError, match=f"Cannot send `captured`.*{remedy}"):
        notebook_launcher(lambda: captured, num_ps=1)


@pytest.mark.full
@pytest.mark.parametrize(("num_workers", "num_ps"), [(2, 0), (1, 1)])
def test_an_interrupted_fit_saves(num_workers, num_ps, tmp_path, monkeypatch):
    monkeypatch.setattr(cell_job, "GRACE_SECONDS", 600)
    caller = os.getpid()

    def press_stop(epoch, logs):
        if epoch == 20 and tfdist_ext.cluster.resolve().is_chief:
            os.kill(caller, signal.SIGINT)

    def create(strategy):
        with strategy.scope():
            model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
            model.compile("sgd", "mse")
        state, never = checkpoint.TrainingState(model), checkpoint.EverySteps(10**9)
        return model, checkpoint.TrainingCheckpointManager(state, tmp_path, save=never)

    def function():
        model, manager = create(tfdist_ext.strategy_from_environment())
        callbacks = [manager.keras_callback(), keras.callbacks.LambdaCallback(on_epoch_end=press_stop)]
        model.fit(np.ones((8, 1)), np.ones(8), batch_size=4, epochs=10**6, callbacks=callbacks, verbose=0)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            notebook_launcher(function, (), num_workers, num_ps)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert create(tf.distribute.get_strategy())[1].steps()[-1] >= 42


@pytest.mark.ci_cases("defaults-False", "scale-False")
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    "arguments",
    [{}, {"scale": 2.0}, {"activation": "relu"}, {"final": tf.nn.relu}],
    ids=lambda one: "".join(one) or "defaults",
)
def test_a_model_without_get_config_is_returned_only_if_its_copy_is_equal(tmp_path, arguments, is_nested):
    class Scaled(keras.Model):
        def __init__(self, scale=1.0, activation=None, final=None, **kwargs):
            super().__init__(**kwargs)
            self.scale, self.final = scale, final or (lambda x: scale * x)
            self.parts = [keras.layers.Dense(4, activation), keras.layers.Dropout(0.5)]
            self.tracker = keras.metrics.Mean()

        def call(self, x):
            return self.final(self.scale * self.parts[1](self.parts[0](x)))

    x, model = np.ones((2, 3), "float32"), Scaled(**arguments)
    model = keras.Sequential([keras.Input((3,)), model]) if is_nested else model
    model.compile("sgd", "mse", run_eagerly=True)
    model.fit(x, np.ones((2, 4)), verbose=0)
    if arguments:
        with pytest.raises(TypeError, match="`Scaled` does not define `get_config`"):
            transfer.write_result(tmp_path, model, [Scaled])
    else:
        transfer.write_result(tmp_path, model, [Scaled])
        np.testing.assert_array_equal(transfer.read_result(tmp_path, [Scaled])(x), model(x))
