"""The copies that the tasks of `notebook_launcher` get: with which settings they are built, and how changes return."""

import collections
import copy
import dataclasses
import functools
import logging
import pathlib
import random
import threading
import types

import keras
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from tfdist_ext import notebook_launcher
from tfdist_ext._src.tools.launch.notebook import transfer
from tfdist_ext.cluster import resolve

pytestmark = pytest.mark.processes
X = np.ones((4, 2), "float32")


def reset_settings():
    keras.backend.clear_session(free_memory=False)
    keras.config.set_floatx("float32")
    keras.config.set_epsilon(1e-7)
    keras.config.set_image_data_format("channels_last")
    keras.config.set_max_epochs(None)
    keras.config.set_max_steps_per_epoch(None)


@pytest.fixture
def call(tmp_path):
    """Runs a call as a task does, but in this process, and returns the result."""

    def run(function, *args):
        sent = transfer.write_call(tmp_path, function, args, has_ps=False)
        reset_settings()
        transfer.run_call(tmp_path, is_leader=True)
        transfer.apply_changes(tmp_path, sent)
        return transfer.read_result(tmp_path, sent.definitions)

    reset_settings()
    yield run
    reset_settings()


def settings():
    config = keras.config
    return (
        (config.floatx(), config.dtype_policy().name, config.epsilon(), config.image_data_format()),
        (config.max_epochs(), config.max_steps_per_epoch(), config.is_interactive_logging_enabled()),
    )


class SettingsWhenUnpickled:
    def __reduce__(self):
        return settings, ()


@pytest.mark.parametrize("policy", ["float64", "mixed_bfloat16"])
def test_objects_are_rebuilt_with_the_settings_of_the_kernel(call, policy):
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy(policy)
    keras.config.set_epsilon(1e-3)
    keras.config.set_image_data_format("channels_first")
    keras.config.set_max_epochs(2)
    keras.config.set_max_steps_per_epoch(3)
    keras.config.disable_interactive_logging()
    expected = ("float64", policy, 1e-3, "channels_first"), (2, 3, False)
    result = call(lambda layer, early: (early, settings()), keras.layers.ReLU(), SettingsWhenUnpickled())
    assert result == (expected, expected)


def test_a_layer_of_the_kernel_changes_neither_the_seed_nor_a_later_floatx(call):
    def function(layer):
        keras.config.set_floatx("float64")
        return random.random(), keras.layers.Dense(1).variable_dtype

    layer = keras.layers.Dense(1)
    keras.utils.set_random_seed(5)
    assert call(function, layer) == (random.Random(5).random(), "float64")


def test_a_layer_may_use_a_registered_function_of_the_kernel(call, monkeypatch):
    def double(x):
        return 2 * x

    class Registered:
        def __reduce__(self):
            return keras.saving.get_registered_object, ("cell>double",)

    double.__module__ = "__main__"
    registry = keras.saving.get_custom_objects()
    monkeypatch.setitem(registry, "cell>double", double)
    read_call = transfer.read_call
    monkeypatch.setattr(transfer, "read_call", lambda path: registry.pop("cell>double") and read_call(path))
    assert call(lambda function: function(2), Registered()) == 4


def fit(*callbacks):
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse", run_eagerly=True)
    return model.fit(X, X[:, 0], verbose=0, callbacks=list(callbacks))


def test_callbacks_have_their_results(call, tmp_path):
    class Counter(keras.callbacks.CSVLogger):
        count = 0

        def on_epoch_end(self, epoch, logs=None):
            super().on_epoch_end(epoch, logs)
            self.count += 1
            self.best_model, self.lock = self.model, threading.Lock()

    history, counters, losses = keras.callbacks.History(), [Counter(tmp_path / "log.csv")], []
    stopping, reducing = keras.callbacks.EarlyStopping("loss"), keras.callbacks.ReduceLROnPlateau("loss")
    appending = keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: losses.append(logs["loss"]))
    expected = []
    for count in (1, 2):
        expected += call(lambda: fit(history, stopping, reducing, appending, *counters).history["loss"][-1:])
        assert history.history["loss"] == losses == expected and counters[0].count == count
        assert stopping.best == reducing.best == min(expected)
    with pytest.raises(AttributeError, match="`Sequential` stayed in the task"):
        counters[0].best_model.predict(X)
    with pytest.raises(AttributeError, match="`lock` stayed in the task"):
        counters[0].lock.acquire()


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ([], lambda value: value.append(1)),
        ([0.5], lambda value: value.__setitem__(0, 0.25)),
        ({"losses": ([],)}, lambda value: value["losses"][0].append(1)),
        ({"old": 1}, lambda value: value.update(new=value.pop("old"))),
        ([[] for _ in range(200)], lambda value: value[-1].append(1)),
        (set(), lambda value: value.add(1)),
        (collections.Counter("ab"), lambda value: value.update("bc")),
        (collections.deque([1, 2], maxlen=2), lambda value: value.append(3)),
        (np.zeros((3, 10**4)).T, lambda value: value.__setitem__((-1, -1), 1)),
        (np.array(["a", None]), lambda value: value.__setitem__(1, "b")),
    ],
)
def test_containers_and_arrays_change_as_in_a_direct_call(call, value, change):
    expected, argument, bound = (copy.deepcopy(value) for _ in range(3))
    call(len, argument)
    np.testing.assert_equal(argument, expected)
    change(expected)
    call(change, argument)
    call(functools.partial(change, bound))
    np.testing.assert_equal([argument, bound], [expected, expected])


def test_objects_change_in_place(call):
    class Scaler:
        def fit(self):
            self.mean_ = 0.5

    @dataclasses.dataclass(slots=True)
    class Results:
        losses: list
        best: object = None

    losses = []
    scaler, results, options = Scaler(), Results(losses), types.SimpleNamespace(old=None)
    logger, path, layer = logging.getLogger("cell"), pathlib.Path("a"), keras.layers.ReLU()

    def function():
        logger.getChild("new").debug("%s %s", str(path), layer(X))
        scaler.fit()
        results.losses.append(0.5)
        results.best = scaler
        del options.old

    call(function)
    assert scaler.mean_ == 0.5 and losses == [0.5] and not vars(options)
    assert results.losses is losses and results.best is scaler


def test_assigned_variables_change(call):
    cell = {"__name__": "__main__"}
    exec("def assign():\n    global best\n    best = 0.5", cell)
    assign, count = cell["assign"], 0

    def function():
        nonlocal count
        count += 1
        assign()

    call(function)
    assert (cell["best"], count) == (0.5, 1)


@pytest.mark.parametrize(
    "dtype", ["float32", "Int64", "str", "category", "object", "datetime64[ns, UTC]", "lists", "arrow lists"]
)
def test_data_frames_change_in_place(call, dtype):
    nested = {"lists": "object", "arrow lists": pd.ArrowDtype(pa.list_(pa.int64()))}
    column = pd.Series([[1], [2, 3]] if dtype in nested else [1000, 2000], dtype=nested.get(dtype, dtype))
    frame = pd.DataFrame({"a": column, "b": 1.0}).set_axis(pd.MultiIndex.from_tuples([(0, "x"), (1, "y")]))
    expected, reversed_column = frame.copy(), column[::-1].reset_index(drop=True)

    def reverse(frame):
        frame["a"] = frame["a"].array[::-1]

    for change in (len, reverse, lambda frame: frame.insert(0, "prediction", 0.5)):
        change(expected)
        call(change, frame)
        pd.testing.assert_frame_equal(frame, expected)
    call(lambda: column.sort_index(ascending=False, inplace=True, ignore_index=True))
    pd.testing.assert_series_equal(column, reversed_column)


def test_the_changes_of_the_leader_reach_the_caller(monkeypatch):
    monkeypatch.setattr(transfer, "_keras_objects", lambda: None)  # The tasks need no TensorFlow.
    ranks = []
    notebook_launcher(lambda: ranks.append(resolve().rank))
    assert ranks == [0]
