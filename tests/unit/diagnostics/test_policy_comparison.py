"""The table, figure and argument checks of `compare_policies`."""

import dataclasses
import gc
import json
import types

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext.diagnostics import PolicyComparison, PolicyRun, compare_policies
from tfdist_ext.diagnostics.policies import loss_curve
from tfdist_ext.diagnostics.policies.run import Point

STATISTICS = {
    "workers": {0: {"applied": 20}, 9: {"applied": 3}, 10: {"applied": 1}},
    "total": {"applied": 24, "dropped": 3, "age_p50": 2, "age_p95": 4, "age_max": 5, "ages": {2: 20, 5: 4}},
}
X = np.arange(12, dtype="float32").reshape(12, 1) / 12
DATASET = lambda: tf.data.Dataset.from_tensor_slices((X, 2 * X)).batch(4)  # noqa: E731


def run(label, final, statistics=STATISTICS):
    return PolicyRun(
        label, 1, (Point(0, 1, 1, 0.6), Point(0.5, 10, 12, 0.5), Point(1.5, 20, 24, final)), 0.5, statistics
    )


COMPARISON = PolicyComparison((run("a", 0.4), run("one", 0.45, None), run("a", 0.52)))


def cells(table):
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:]]


def test_the_table_has_the_median_and_range_of_the_seeds():
    assert cells(COMPARISON.table(0.5)) == [
        ["a", "0.5", "1.5", "20", "0.4600 (0.4000 to 0.5200)", "0.01 (0 to 0.02)", "2 / 4 / 5", "3"],
        ["one", "0.5", "1.5", "20", "0.4500", "0", "0 / 0 / 0", "0"],
    ]
    assert [row[1] for row in cells(COMPARISON.table(0.42))] == ["not always", "not reached"]
    assert json.loads(json.dumps(dataclasses.asdict(COMPARISON)))["runs"][0]["curve"][1] == [0.5, 10, 12, 0.5]


def test_a_run_that_diverged_is_not_hidden_by_the_median():
    diverged = PolicyComparison((run("a", 0.4), run("a", float("nan")), run("a", 0.5)))
    assert cells(diverged.table())[0][3:5] == ["not finite in 1 of 3"] * 2


def test_the_figure_shows_the_curves_the_staleness_and_the_last_worker():
    by_time, by_steps, staleness, pushes = COMPARISON.plot(0.5).axes
    assert by_time.lines[0].get_xydata().tolist() == [[0, 0.6], [0.5, 0.5], [1.5, 0.4]]
    assert list(by_steps.lines[0].get_xdata()) == [1, 10, 20]
    assert staleness.collections[0].get_offsets().tolist() == [[2, 0], [5, 0]]
    assert [bar.get_width() for bar in pushes.patches] == [23, 1, 3]


def make_model():
    model = keras.Sequential([keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(0.5), "mse")
    return model


def make_model_without_call():
    model = keras.Model()
    model.compile("sgd", "mse")
    return model


def test_one_device_follows_gradient_descent_by_hand():
    (found,) = compare_policies(make_model, DATASET(), [None], num_batches=5).runs
    weight, expected = 0.0, []
    for x in np.split(np.concatenate([X, X[:8]]), 5):
        weight -= 0.5 * np.mean(2 * (weight - 2) * x**2)
        expected.append(np.mean(((weight - 2) * X) ** 2))
    assert [(point.steps, point.batches) for point in found.curve] == [(step, step) for step in range(1, 6)]
    np.testing.assert_allclose([point.loss for point in found.curve], expected, rtol=1e-5)


def test_garbage_of_earlier_runs_is_freed_before_the_clock_starts(monkeypatch):
    clock = types.SimpleNamespace(now=0.0, perf_counter=lambda: clock.now, sleep=lambda _: None)
    monkeypatch.setattr(loss_curve, "time", clock)

    class SlowToFree:
        def __init__(self):
            self.cycle = self

        def __del__(self):
            clock.now += 20.0

    gc.disable()
    try:
        SlowToFree()
        (found,) = compare_policies(make_model, DATASET(), [None]).runs
        assert clock.now == 20.0
    finally:
        gc.enable()
    assert [point.seconds for point in found.curve] == [0.0] * 3


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        (lambda: {"model_fn": make_model()}, TypeError, "function that returns a new compiled model"),
        (lambda: {"model_fn": keras.Sequential}, ValueError, "not compiled"),
        (lambda: {"model_fn": lambda: None}, TypeError, "must return a Keras model"),
        (lambda: {"model_fn": (lambda one: lambda: one)(make_model())}, ValueError, "same model twice"),
        (lambda: {"model_fn": make_model_without_call}, ValueError, "Build the model"),
        (lambda: {"dataset": (X, X)}, TypeError, "from_tensor_slices"),
        (lambda: {"dataset": DATASET().take(0)}, ValueError, "`dataset` is empty"),
        (lambda: {"dataset": DATASET().repeat()}, ValueError, "Pass `num_batches`"),
        (lambda: {"validation_data": DATASET().repeat()}, ValueError, "is infinite"),
        (lambda: {"policies": tfdist_ext.Synchronous()}, ValueError, "non-empty list or dictionary"),
        (lambda: {"policies": [None, None]}, ValueError, "same name"),
        (lambda: {"straggler_factor": 10}, ValueError, "multiplies `step_seconds`"),
        (lambda: {"straggler_from": 50}, ValueError, "`straggler_from` must be .* received 50"),
        (lambda: {"seeds": []}, ValueError, "`seeds`"),
    ],
)
def test_an_invalid_argument_is_named_before_training(change, error, message):
    with pytest.raises(error, match=message):
        compare_policies(**{"model_fn": make_model, "dataset": DATASET(), "policies": [None], **change()})
