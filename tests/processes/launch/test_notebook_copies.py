"""The copies that the tasks of `notebook_launcher` get: with which settings they are built, and what stays in them."""

import dataclasses
import functools
import gc
import logging
import pathlib
import random
import types
import warnings

import keras
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from tfdist_ext import notebook_launcher
from tfdist_ext.launch.notebook import transfer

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
    """Runs a call as a task does, but in this process. Returns the result and the warnings."""

    def run(function, *args):
        definitions = transfer.write_call(tmp_path, function, args, has_ps=False)
        reset_settings()
        transfer.run_call(tmp_path, is_leader=True)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            transfer.warn_of_changes(tmp_path)
        return transfer.read_result(tmp_path, definitions), [str(one.message) for one in caught]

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
    result, _ = call(lambda layer, early: (early, settings()), keras.layers.ReLU(), SettingsWhenUnpickled())
    assert result == (expected, expected)


def test_a_layer_of_the_kernel_changes_neither_the_seed_nor_a_later_floatx(call):
    def function(layer):
        keras.config.set_floatx("float64")
        return random.random(), keras.layers.Dense(1).variable_dtype

    layer = keras.layers.Dense(1)
    keras.utils.set_random_seed(5)
    assert call(function, layer)[0] == (random.Random(5).random(), "float64")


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
    assert call(lambda function: function(2), Registered())[0] == 4


def fit(*callbacks):
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse", run_eagerly=True)
    return model.fit(X, X[:, 0], verbose=0, callbacks=list(callbacks))


def test_callbacks_whose_results_stay_behind_are_named(call):
    class Counter(keras.callbacks.Callback):
        count = 0

        def on_epoch_end(self, epoch, logs=None):
            self.count += 1

    class Stateless(keras.callbacks.Callback):
        pass

    history, counters, losses = keras.callbacks.History(), [Counter()], []
    stopping = keras.callbacks.EarlyStopping("loss")
    appending = keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: losses.append(logs["loss"]))
    others = [Stateless(), keras.callbacks.ReduceLROnPlateau("loss"), appending]
    _, (warning,) = call(lambda: fit(history, stopping, *counters, *others) and None)
    assert "copies of `counters`, `history`, `stopping`, `losses`; yours" in warning
    assert "return what you need" in warning


def test_returned_changes_need_no_warning(call):
    history, scores = keras.callbacks.History(), {}

    def function():
        scores["first"] = fit(history).history["loss"][0]
        return history.history, scores

    (logs, returned), found = call(function)
    assert returned == {"first": logs["loss"][0]} and not found


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ([], lambda value: value.append(1)),
        ([0.5], lambda value: value.__setitem__(0, 0.25)),
        ({"losses": ([],)}, lambda value: value["losses"][0].append(1)),
        (set(), lambda value: value.add(1)),
        (np.zeros((3, 10**4)).T, lambda value: value.__setitem__((-1, -1), 1)),
        (np.array(["a", None]), lambda value: value.__setitem__(1, "b")),
    ],
)
def test_containers_and_arrays_warn_only_if_they_change(call, value, change):
    assert not call(len, value)[1]
    assert "`args[0]`" in call(change, value)[1][0]
    assert "`function`" in call(functools.partial(change, value))[1][0]


def test_objects_warn_only_if_they_change(call):
    class Scaler:
        def fit(self):
            self.mean_ = 0.5

    @dataclasses.dataclass(slots=True)
    class Results:
        losses: list

    scaler, results, options = Scaler(), Results([]), types.SimpleNamespace(best=None)
    logger, path, layer = logging.getLogger("cell"), pathlib.Path("a"), keras.layers.ReLU()

    def function(changes):
        logger.getChild("new").debug("%s %s", str(path), layer(X))
        if changes:
            scaler.fit()
            results.losses.append(0.5)
            options.best = 0.5

    assert not call(function, False)[1]
    assert "copies of `options`, `results`, `scaler`; yours" in call(function, True)[1][0]


@pytest.mark.parametrize(
    "dtype", ["float32", "Int64", "str", "category", "object", "datetime64[ns, UTC]", "lists", "arrow lists"]
)
def test_data_frames_warn_only_if_they_change(call, dtype):
    nested = {"lists": "object", "arrow lists": pd.ArrowDtype(pa.list_(pa.int64()))}
    column = pd.Series([[1], [2, 3]] if dtype in nested else [1000, 2000], dtype=nested.get(dtype, dtype))
    frame = pd.DataFrame({"a": column, "b": 1.0}).set_axis(pd.MultiIndex.from_tuples([(0, "x"), (1, "y")]))

    def reverse(frame):
        frame["a"] = frame["a"].array[::-1]

    assert not call(lambda frame, column: (frame.to_numpy().shape, repr(column)), frame, column)[1]
    assert not call(lambda frame: reverse(frame) or frame, frame)[1]
    for change in (reverse, lambda frame: frame.insert(0, "prediction", 0.5)):
        assert "`args[0]`" in call(change, frame)[1][0]


def test_the_warning_points_at_the_call(monkeypatch):
    monkeypatch.setattr(transfer, "_keras_objects", lambda: None)  # The tasks need no TensorFlow.
    results = []
    gc.collect()  # The garbage of earlier tests could add a `ResourceWarning`.
    with pytest.warns(UserWarning, match="own copies of `results`") as caught:
        notebook_launcher(lambda: results.append(1))
    assert [one.filename for one in caught] == [__file__] and not results
