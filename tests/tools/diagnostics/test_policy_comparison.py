"""The table, figure and argument checks of `compare_policies`."""

import dataclasses
import gc
import json
import random
import time
import types

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext._src.tools.diagnostics.policies import loss_curve
from tfdist_ext._src.tools.diagnostics.policies.run import Point
from tfdist_ext._src.tools.diagnostics.policies.schedule import RunClock, Schedule
from tfdist_ext.diagnostics import PolicyComparison, PolicyRun, compare_policies

pytestmark = pytest.mark.quick
STATISTICS = {
    "workers": {0: {"rows_applied": 80}, 9: {"rows_applied": 12}, 10: {"rows_applied": 4}},
    "total": {"applied": 24, "dropped": 3, "rows_applied": 96, "rows_dropped": 12}
    | {"age_p50": 2, "age_p95": 4, "age_max": 5, "ages": {2: 20, 5: 4}},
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
        ["a", "0.5", "0.5", "1.5", "20", "0.4600 (0.4000 to 0.5200)", "0.01 (0 to 0.02)", "2 / 4 / 5", "3"],
        ["one", "0.5", "0.5", "1.5", "20", "0.4500", "0", "0 / 0 / 0", "0"],
    ]
    assert [row[1] for row in cells(COMPARISON.table(0.42))] == ["not always", "not reached"]
    assert json.loads(json.dumps(dataclasses.asdict(COMPARISON)))["runs"][0]["curve"][1] == [0.5, 10, 12, 0.5]


def test_a_run_that_diverged_is_not_hidden_by_the_median():
    diverged = PolicyComparison((run("a", 0.4), run("a", float("nan")), run("a", 0.5)))
    assert cells(diverged.table())[0][3:5] == ["not finite in 1 of 3"] * 2


def test_the_figure_shows_the_curves_the_staleness_and_the_last_worker():
    by_time, by_steps, staleness, examples = COMPARISON.plot(0.5).axes
    assert by_time.lines[0].get_xydata().tolist() == [[0, 0.6], [0.5, 0.5], [1.5, 0.4]]
    assert list(by_steps.lines[0].get_xdata()) == [1, 10, 20]
    assert staleness.collections[0].get_offsets().tolist() == [[2, 0], [5, 0]]
    assert [bar.get_width() for bar in examples.patches] == [92, 4, 12]


def make_model():
    model = keras.Sequential([keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(0.5), "mse")
    return model


def make_scheduled(learning_rate):
    model = make_model()
    constant = keras.optimizers.schedules.ExponentialDecay(learning_rate, 1, 1.0)
    model.compile(keras.optimizers.SGD(constant), "mse", metrics=["mae"])
    return model


def around(layer):
    def make():
        model = keras.Sequential([layer])
        model.compile("sgd", "mse")
        return model

    return make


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


@pytest.mark.full
@pytest.mark.parametrize(
    ("change", "size", "batches"),
    [
        (lambda data: data, 2, [2, 3, 5]),
        (lambda data: data.repeat(), 2, [2, 4, 6]),
        (lambda data: data.filter(lambda x, y: True), 1, [1, 2, 3, 4, 5]),
    ],
    ids=["finite", "infinite", "unknown length"],
)
def test_batches_are_counted_across_epochs(change, size, batches):
    def model_fn():
        model = make_model()
        model.steps_per_execution = size
        return model

    (found,) = compare_policies(model_fn, change(DATASET()), [None], num_batches=5).runs
    assert [point.batches for point in found.curve] == batches


@pytest.mark.full
def test_a_dataset_with_one_pass_is_reported():
    batches = iter([(X, X)] * 8)
    dataset = tf.data.Dataset.from_generator(lambda: batches, output_signature=(tf.TensorSpec((12, 1)),) * 2)
    with pytest.raises(ValueError, match="must be repeatable"):
        compare_policies(make_model, dataset, [None], validation_data=DATASET(), num_batches=10_000)


def test_a_part_takes_its_share_of_the_step_and_all_of_the_jitter():
    schedule = Schedule(num_batches=1, clock="wall", step_seconds=8, jitter_seconds=1, straggler_factor=3)
    whole, part = (RunClock(schedule, 1, 2).batch_seconds(1, share) for share in (1, 1 / 4))
    assert whole - 24 == pytest.approx(part - 6) and part > 6


def test_real_work_is_compared_with_the_time_of_a_part():
    clock = RunClock(Schedule(num_batches=2, clock="wall", step_seconds=1), 1, 4)
    clock.applied(1, 1), clock.applied(1, 2), clock.batch_seconds(0, 1 / 4)
    clock.compute_seconds, clock.apply_seconds = [0.1], [0.0]
    assert "too busy" in clock.distortion(0, shares_host=False)


@pytest.mark.parametrize(
    ("applied", "dropped", "note"),
    [(96, 0, None), (96, 3, "duplicates of late parts"), (24, 0, "could not be divided")],
)
def test_the_summary_explains_a_divided_batch(applied, dropped, note):
    divided = run("a", 0.4, {"total": {"applied": applied, "dropped": dropped}})
    summary = PolicyComparison((dataclasses.replace(divided, num_workers=4, divides_batch=True),)).summary()
    assert note in summary if note else not summary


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
        # `gc.collect` does nothing while a thread of an earlier test is still collecting.
        SlowToFree()
        deadline = time.monotonic() + 120
        while not clock.now:
            assert time.monotonic() < deadline, "Another thread never finished its collection."
            gc.collect()
        clock.now = 0.0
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
        (lambda: {"clock": "simulated"}, ValueError, "positive on the simulated clock"),
        (lambda: {"learning_rates": {"one": 0.1}}, ValueError, "unknown label 'one'.*One device"),
        (lambda: {"learning_rates": [0.1, -1]}, ValueError, "positive numbers"),
        (lambda: {"model_fn": {}}, TypeError, "one for every label"),
        (
            lambda: {"model_fn": lambda: make_scheduled(0.1), "learning_rates": 0.2},
            ValueError,
            "replace a schedule",
        ),
        (lambda: {"model_fn": around(keras.layers.Dense(1))}, ValueError, "share the variable `.*kernel`"),
        (lambda: {"seeds": []}, ValueError, "`seeds`"),
    ],
)
def test_an_invalid_argument_is_named_before_training(change, error, message):
    with pytest.raises(error, match=message):
        compare_policies(**{"model_fn": make_model, "dataset": DATASET(), "policies": [None], **change()})


def test_each_policy_keeps_its_best_rate_and_the_seeds_of_the_process_stay(capsys):
    def draws():
        return (
            random.random(),
            np.random.rand(),
            float(tf.random.uniform([])),
            float(keras.random.uniform([])),
        )

    keras.utils.set_random_seed(7)
    expected = draws(), draws()
    keras.utils.set_random_seed(7)
    first = draws()
    comparison = compare_policies(
        {"set": make_model, "passed": make_scheduled},
        DATASET,
        {"set": None, "passed": None},
        learning_rates={"set": [0.01, 0.7, 1e30], "passed": 0.7},
        verbose=True,
    )
    after = draws()
    assert (first, after) == expected
    tuned, passed = comparison.runs
    assert (tuned.learning_rate, passed.learning_rate) == (0.7, 0.7)
    assert [one.learning_rate for one in comparison.discarded_runs] == [0.01, 1e30]
    assert tuned.final_loss == pytest.approx(passed.final_loss)
    assert passed.metrics["mae"][-1] == pytest.approx(
        (passed.final_loss / np.mean(X**2)) ** 0.5 * X.mean(), rel=1e-5
    )
    assert "final mae" in comparison.table() and "4/4" in capsys.readouterr().out


@pytest.mark.parametrize("limit", [1 << 20, 12], ids=["all snapshots", "three snapshots"])
def test_the_wall_clock_evaluates_after_the_run(monkeypatch, limit):
    slept, evaluated = [], []
    monkeypatch.setattr(
        loss_curve, "time", types.SimpleNamespace(perf_counter=lambda: sum(slept), sleep=slept.append)
    )
    monkeypatch.setattr(loss_curve, "_MAX_SNAPSHOT_BYTES", limit)

    def evaluate(*args, **kwargs):
        evaluated.append(sum(slept))
        slept.append(100)
        return {"loss": 1.0}

    monkeypatch.setattr(keras.Sequential, "evaluate", evaluate)
    (found,) = compare_policies(
        make_model, DATASET(), [None], num_batches=8, step_seconds=2, clock="wall"
    ).runs
    assert evaluated[0] == found.curve[-1].seconds == 16 and len(found.curve) == min(8, limit // 4)
    assert all(point.seconds == 2 * point.batches for point in found.curve)


@pytest.mark.parametrize(
    ("step", "compute", "apply", "copies", "note"),
    [
        (1.0, 0.05, 0.01, 0.1, None),
        (1.0, 0.3, 0.01, 0.1, "too busy for `step_seconds=1`"),
        (1.0, 0.05, 0.1, 0.1, "too busy"),
        (1.0, 0.05, 0.01, 5.0, "Copying weights"),
        (0.0, 0.05, 0.01, 0.1, "shared one process"),
    ],
)
def test_distorted_wall_times_are_explained(step, compute, apply, copies, note):
    clock = RunClock(Schedule(num_batches=40, clock="wall", step_seconds=step), 1, 4)
    for reading in (50, *range(60, 69)):  # The second update is traced too.
        clock.applied(4, reading)
    clock.compute_seconds, clock.apply_seconds = [9, compute, compute], [9, apply, apply]
    assert [clock.training_seconds(*point) for point in ((50, 4), (60, 8), (68, 40))] == [1, 2, 10]
    found = clock.distortion(copies, shares_host=True)
    assert note in found if note else found is None


def seeded(label, losses, seconds=1.0, **fields):
    def curve(loss):
        return Point(0.9 * seconds, 1, 1, 9.0), Point(seconds, 2, 2, loss)

    return tuple(
        PolicyRun(label, seed, curve(loss), None, None, **fields) for seed, loss in enumerate(losses)
    )


@pytest.mark.parametrize(
    ("other", "sentence"),
    [
        (seeded("b", [3.1, 4, 5]), "Lowest final loss: a."),
        (seeded("b", [2.9, 4, 5]), "Lowest final loss: undecided between a and b."),
        (seeded("b", [0.1, 0.2, np.nan]), "Lowest final loss: undecided"),
        (seeded("b", [4, 5]), "No policy is ranked"),
        (
            seeded("b", [1, 2, 3], 0.5, num_workers=4),
            "time to target: b.\n- Fewest worker-seconds to target: a.",
        ),
        (seeded("b", [1, 2, 3], 0.95), "time to target: undecided"),
        (seeded("b", [7, 7, 7], 0.5), "time to target: undecided"),
        (
            seeded("b", [1, 2, 3], 0.5, distortion="Busy."),
            "Times are not ranked, because they are distorted.\n- b: Busy.",
        ),
        (seeded("b", [1, 2, 3]), "Learning rates were not tuned"),
    ],
)
def test_no_winner_is_named_within_the_spread(other, sentence):
    comparison = PolicyComparison(seeded("a", [1, 2, 3]) + other)
    assert sentence in comparison.summary(6) and sentence in comparison.table(6)._repr_markdown_()


def test_a_best_rate_at_the_end_of_the_list_is_pointed_out():
    best, lower, higher = (seeded("a", [1], learning_rate=rate) for rate in (0.2, 0.1, 0.4))
    assert "a: The best learning rate is the highest one tried." in repr(PolicyComparison(best, lower))
    assert PolicyComparison(best, lower + higher).summary() == ""


def test_long_labels_fit_into_the_figure():
    figure = PolicyComparison(tuple(run(str(tfdist_ext.BoundedStaleness(s)), 0.4) for s in range(9))).plot(
        0.5
    )
    figure.draw_without_rendering()
    for legend in figure.findobj(lambda artist: type(artist).__name__ == "Legend"):
        assert all(figure.bbox.contains(*corner) for corner in legend.get_window_extent().corners())


def test_metrics_with_default_names_have_one_column_for_all_seeds():
    def model_fn():
        model = make_model()
        model.compile(
            "sgd", "mse", metrics=[keras.metrics.FalseNegatives(0.9), keras.metrics.TrueNegatives(0.9)]
        )
        return model

    comparison = compare_policies(model_fn, DATASET(), [None], seeds=[1, 2], num_batches=1)
    first, second = comparison.runs
    assert first.metrics == second.metrics and cells(comparison.table())[0][4:6] == ["11.0", "1.00"]
