"""A restarted script never gets the result of another model. The right values are those of plain Keras."""

import functools
import sys
import types

import keras
import numpy as np
import pytest

from tests.tools.scripts import resumable_programs as programs
from tests.tools.scripts.resumable_programs import Interruption, X, Y, fitted, run
from tfdist_ext import errors

pytestmark = pytest.mark.processes


def trial(
    callbacks,
    l2=0.0,
    activation="tanh",
    loss="mse",
    rate=0.05,
    dropout=0.1,
    seed=1,
    skip=False,
    data=None,
    **options,
):
    keras.utils.set_random_seed(seed)
    inputs = keras.Input((3,))
    hidden = keras.layers.Dense(3, activation, kernel_regularizer=keras.regularizers.L2(l2))(inputs)
    added = keras.layers.Add()([keras.layers.Dropout(dropout)(hidden), inputs if skip else hidden])
    model = keras.Model(inputs, keras.layers.Dense(1)(added))
    model.compile(keras.optimizers.SGD(rate), loss, run_eagerly=True)
    options = {"epochs": 1, "batch_size": None if data else 16} | options
    return fitted(callbacks, *(data() if data else (X, Y)), model=model, **options)


def search(callbacks, trials):
    return [trial(callbacks, **settings) for settings in trials]


def results(trials, *arguments):
    found = run(search, *arguments, trials=trials)
    return found and found["result"]


def alone(settings, *arguments):
    return run(trial, *arguments, **settings)


def power(exponent):
    return lambda y, predicted: keras.ops.abs(y - predicted) ** exponent


def decay(rate):
    return keras.optimizers.schedules.ExponentialDecay(0.05, 1, rate)


def scheduler(rate):
    return [keras.callbacks.LearningRateScheduler(lambda epoch: rate)]


def scaled(factor):
    return [programs.examples().batch(16).map(lambda x, y: (x * factor, y))]


SEARCHES = {
    "penalty": ("l2", [0.0, 0.3, 1.0]),
    "fold": ("data", [lambda n=n: (np.roll(X, n, 0)[:40], np.roll(Y, n, 0)[:40]) for n in (0, 8, 16)]),
    "activation": ("activation", ["tanh", "relu", "sigmoid"]),
    "loss": ("loss", ["mse", "mae", "huber"]),
    "loss argument": ("loss", [keras.losses.Huber(delta) for delta in (0.1, 0.2, 0.3)]),
    "loss closure": ("loss", [power(exponent) for exponent in (1.0, 1.5, 2.0)]),
    "rate": ("rate", [0.05, 0.01, 0.1]),
    "schedule": ("rate", [decay(rate) for rate in (0.5, 0.6, 0.7)]),
    "scheduler": ("more", [scheduler(rate) for rate in (0.01, 0.02, 0.03)]),
    "dropout": ("dropout", [0.1, 0.2, 0.3]),
    "batch size": ("batch_size", [16, 12, 8]),
    "epochs": ("epochs", [3, 2, 1]),
    "seed": ("seed", [1, 2, 3]),
    "preprocessing": ("data", [functools.partial(scaled, factor) for factor in (1.0, 2.0, 3.0)]),
    "Python input": ("data", [lambda n=n: [programs.Shuffled(noise=n)] for n in (0.1, 0.2, 0.3)]),
}


@pytest.mark.full
@pytest.mark.parametrize("kind", list(SEARCHES))
def test_a_search_that_skips_finished_trials(kind, tmp_path):
    name, values = SEARCHES[kind]
    first, second, third = ({name: value} for value in values)
    results([first])
    assert results([first, second], tmp_path, Interruption.num_steps + 2) is None
    # The next trial takes the place of the first, and the interrupted one is tried again.
    order = [second, third] if kind in ("epochs", "seed") else [third, second]
    expected, num_steps = results(order), Interruption.num_steps
    np.testing.assert_equal(results(order, tmp_path), expected)
    assert Interruption.num_steps == num_steps - 1
    np.testing.assert_equal(results(order[::-1], tmp_path), expected[::-1])
    assert Interruption.num_steps == 0


def test_a_change_of_the_only_model_is_named(tmp_path, caplog):
    alone({}, tmp_path, 2)
    for settings, text in [
        ({"activation": "relu"}, "dense.activation (from tanh to relu)"),
        ({"loss": "mae"}, "loss (from 'mse' to 'mae')"),
        ({"l2": 0.5}, "dense.kernel_regularizer.l2 (from 0.0 to 0.5)"),
        ({"rate": 0.2}, "optimizer.learning_rate (from 0.05 to 0.2)"),
        ({"skip": True}, "the connections of the layers"),
    ]:
        with pytest.raises(errors.CheckpointMismatchError) as raised:
            alone(settings, tmp_path)
        assert str(raised.value).splitlines()[1:-1] == [f"  {text}"]
    (tmp_path / "model-1/model.json").write_text("{")
    with pytest.raises(errors.CheckpointCorruptError, match="Delete it"):
        alone({}, tmp_path)
    (tmp_path / "model-1/model.json").unlink()
    alone({"loss": "mae"}, tmp_path)
    assert Interruption.num_steps == 2 and "changes in loss (from 'mse' to 'mae')" in caplog.text


@pytest.mark.full
def test_a_daily_job_continues_on_new_data(tmp_path, caplog):
    for day in range(2):
        results([{"data": lambda day=day: (X + day, Y), "epochs": day + 1}], tmp_path)
        assert Interruption.num_steps == 2
    assert "model-1, which does not reflect changes in the data, the loop variable" in caplog.text


@pytest.mark.full
def test_a_later_call_is_compared_except_for_what_training_has_changed(tmp_path):
    def program(callbacks, loss):
        model = programs.network()
        anneal = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: setattr(model.layers[1], "rate", 0.1))
        fitted(callbacks, X, Y, model=model, epochs=1, more=[anneal])
        model.compile("sgd", loss)
        return fitted(callbacks, X, Y, model=model, epochs=1)

    first = run(program, tmp_path, loss="mse")
    np.testing.assert_equal(run(program, tmp_path, loss="mse"), first)
    with pytest.raises(errors.CheckpointMismatchError, match=r"call 2 of `fit`: loss \(from 'mse'"):
        run(program, tmp_path, loss="mae")


class Trial:
    """Stands in for an Optuna trial, its study and its stored form."""

    def __init__(self):
        self.number, self.study, self.intermediate_values = 0, self, {}
        self.rungs = []

    def get_trials(self, deepcopy):
        return [self]

    def report(self, value, step):
        assert step not in self.intermediate_values
        self.intermediate_values[step] = value

    def should_prune(self):
        self.rungs.append(max(self.intermediate_values))


@pytest.mark.full
def test_a_pruner_gets_the_reports_of_restored_epochs(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "optuna", types.SimpleNamespace(Trial=Trial))

    def reports(*arguments):
        one = Trial()
        report = keras.callbacks.LambdaCallback(
            on_epoch_end=lambda epoch, logs: (one.report(logs["loss"], epoch), one.should_prune())
        )
        results([{"epochs": 2, "more": [report]}], *arguments)
        assert one.rungs == list(one.intermediate_values)
        return one.intermediate_values

    expected = reports()
    assert list(reports(tmp_path, 5)) == [0]
    for num_steps in (2, 0):
        assert reports(tmp_path) == expected and Interruption.num_steps == num_steps
