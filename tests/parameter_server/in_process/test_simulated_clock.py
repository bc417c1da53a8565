"""Simulated times equal the analytic step times, and the weights equal a replay of the schedule on one device."""

import time
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from benchmarks.convergence import replay
from tests.support import tiers
from tfdist_ext._src.tools.diagnostics.policies.schedule import RunClock, Schedule
from tfdist_ext.diagnostics import compare_policies

pytestmark = pytest.mark.processes
X = np.random.default_rng(0).normal(size=(64, 2, 3))
Y = X.sum(axis=2, keepdims=True)
STEP, FACTOR, BATCHES = 100.0, 4, 39
# Three fast workers and one slow worker.
CASES = {
    "synchronous": (tfdist_ext.Synchronous(), 10 * FACTOR * STEP),
    "backup": (tfdist_ext.Synchronous(1), BATCHES / 3 * STEP),
    "asynchronous": (tfdist_ext.Asynchronous(), BATCHES * STEP / (3 + 1 / FACTOR)),
    "sequential": (tfdist_ext.BoundedStaleness(0), None),
    "merging": (tfdist_ext.BoundedStaleness(1000, late="merge"), BATCHES * STEP / (3 + 1 / FACTOR)),
    "worker clock": (tfdist_ext.BoundedStaleness(0, clock="worker"), (9 * FACTOR + 1) * STEP),
    "one device": (None, BATCHES * STEP),
}


def make_model(optimizer=None):
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1, kernel_initializer="zeros")])
    model.compile(optimizer or keras.optimizers.SGD(0.01, momentum=0.9), keras.losses.MeanSquaredError())
    return model


def compare(model_fn, policy, cluster, **options):
    (run,) = compare_policies(
        model_fn,
        tf.data.Dataset.from_tensor_slices((X, Y)),
        [policy],
        validation_data=tf.data.Dataset.from_tensors((X[0], Y[0])),
        num_batches=BATCHES,
        num_workers=cluster[0],
        **options,
    ).runs
    return run


def timed(cluster, case):
    """Runs with two evaluations, and with many during which the workers would have time to finish their batches."""
    options, evaluate = {"step_seconds": STEP, "straggler_factor": FACTOR}, keras.Sequential.evaluate
    runs = [compare(make_model, CASES[case][0], cluster, evaluate_every_seconds=1e9, **options)]
    with mock.patch.object(
        keras.Sequential, "evaluate", lambda *a, **k: time.sleep(0.03) or evaluate(*a, **k)
    ):
        runs.append(compare(make_model, CASES[case][0], cluster, **options))
    slow = runs[0].statistics and runs[0].statistics["workers"][3]["applied"]
    return [list(run.curve[-1]) for run in runs], slow, runs[0].instability


@pytest.mark.full
@pytest.mark.parametrize("case", CASES)
def test_times_are_analytic_whatever_validation_costs(chief_of_four, case):
    (cheap, costly), num_slow, instability = chief_of_four(timed, case=case)
    assert cheap == costly
    assert cheap[0] == pytest.approx(CASES[case][1] or (BATCHES + (FACTOR - 1) * num_slow) * STEP)
    if case in ("synchronous", "asynchronous"):
        assert bool(instability) == (case == "asynchronous")


def shuffled():
    rows = X.reshape(-1, 3), Y.reshape(-1, 1)
    return tf.data.Dataset.from_tensor_slices(rows).repeat().take(260).shuffle(260, seed=1).batch(52)


def in_epochs(cluster):
    policies = {
        "one device": None,
        "divided": {},
        "duplicates": tfdist_ext.Synchronous(1, divide_batch=True),
        "whole": tfdist_ext.Synchronous(),
        "backup": tfdist_ext.Synchronous(1),
    }
    options = {"num_workers": cluster[0], "step_seconds": 52, "straggler_factor": FACTOR}
    comparison = compare_policies(make_model, shuffled, policies, num_batches=15, **options)
    return {run.label: np.array(run.curve).T for run in comparison.runs}, str(comparison.summary())


@pytest.mark.full
def test_epochs_end_as_in_fit_and_a_divided_batch_follows_one_device(chief_of_four):
    curves, summary = chief_of_four(in_epochs)
    for label in ("divided", "duplicates"):
        np.testing.assert_allclose(curves[label][1:], curves["one device"][1:], rtol=1e-10)
    # Once the speeds are known, the parts have 16, 16, 16 and 4 examples.
    np.testing.assert_allclose(np.diff(curves["divided"][0])[3:], 16, rtol=1e-3)
    assert "duplicates: The dropped pushes are duplicates" in summary and "divided:" not in summary
    assert curves["whole"][2].tolist() == [4, 5, 9, 10, 14, 15]
    assert {5, 10, 15} <= set(curves["backup"][2])


def jittered(cluster):
    run = compare(make_model, tfdist_ext.Synchronous(), cluster, step_seconds=1.0, jitter_seconds=0.5)
    return [point.seconds for point in run.curve]


@pytest.mark.full
def test_a_round_takes_an_order_statistic_of_shifted_exponentials(chief_of_four):
    clock = RunClock(Schedule(num_batches=1, clock="simulated", step_seconds=1.0, jitter_seconds=0.5), 1, 4)
    times = np.sort([[clock.batch_seconds(worker) for worker in range(4)] for _ in range(20_000)])
    np.testing.assert_allclose(chief_of_four(jittered), np.cumsum(times[:10, -1]))
    harmonic = np.cumsum([0, 1, 1 / 2, 1 / 3, 1 / 4])
    np.testing.assert_allclose(times.mean(axis=0)[::-1], 1 + 0.5 * (harmonic[4] - harmonic[:4]), rtol=0.01)


def replayed(cluster, name):
    policy = {"CompensatedSGD": tfdist_ext.Asynchronous(), "CompensatedAdam": tfdist_ext.BoundedStaleness(4)}[
        name
    ]
    weights = make_model().get_weights()

    def optimizer():
        return getattr(tfdist_ext.optimizers, name)(1 / 64, num_workers=4)

    pace = {"step_seconds": replay.STEP_SECONDS, "jitter_seconds": replay.JITTER_SECONDS}
    run = compare(lambda: make_model(optimizer()), policy, cluster, evaluate_every_seconds=1e9, **pace)
    updates = replay.updates_of(policy, 4, BATCHES, seed=1)
    assert len(set(updates.staleness[4:])) > 1
    rates = np.full(BATCHES, 1 / 64)
    return run.final_loss, replay.Replay(make_model, optimizer()).loss(
        weights, (X, Y), updates, rates, (X[0], Y[0])
    )


@pytest.mark.parametrize("name", tiers.short(["CompensatedAdam"], ["CompensatedSGD", "CompensatedAdam"]))
def test_gradients_are_exactly_as_stale_as_the_schedule_says(chief_of_four, name):
    found, expected = chief_of_four(replayed, name=name)
    assert found == pytest.approx(expected, rel=1e-10)


def warnings_of_two_fits(cluster, steps_per_execution):
    servers = tfdist_ext.cluster.in_process(*cluster)
    with tfdist_ext.ParameterServerStrategy(servers, update_policy=tfdist_ext.Asynchronous()).scope():
        model = make_model(keras.optimizers.SGD(0.0, momentum=0.9999))
        model.steps_per_execution = steps_per_execution
    with mock.patch("tfdist_ext._src.parameter_server.stability.logging") as logging:
        for _ in range(2):
            model.fit(tf.data.Dataset.from_tensor_slices((X[:40], Y[:40])), shuffle=False, verbose=0)
    return [call.args[1] for call in logging.warning.call_args_list]


@pytest.mark.full
@pytest.mark.parametrize("steps_per_execution", [1, 8])
def test_fit_warns_once_of_momentum_with_staleness(chief_of_four, steps_per_execution):
    (warning,) = chief_of_four(warnings_of_two_fits, steps_per_execution=steps_per_execution)
    assert "`SGD` has `momentum=0.9999`" in warning and "CompensatedSGD(num_workers=" in warning


def with_tables(cluster, name):
    make_model()
    ids = np.random.default_rng(0).integers(9, size=(6, 4))
    servers = tfdist_ext.cluster.in_process(*cluster)
    found = []
    for strategy in (
        tf.distribute.get_strategy(),
        tfdist_ext.ParameterServerStrategy(servers, update_policy=tfdist_ext.BoundedStaleness(0)),
    ):
        with strategy.scope():
            table = tfdist_ext.layers.ShardedEmbedding(9, 2, embeddings_initializer="ones")
            model = keras.Sequential([keras.Input((), dtype="int64"), table])
            model.compile(getattr(tfdist_ext.optimizers, name)(0.1, num_workers=4), "mse")
        model.fit(tf.data.Dataset.from_tensor_slices((ids, ids[..., None] / 7)), shuffle=False, verbose=0)
        found.append(model.get_weights()[0])
    return found


@pytest.mark.full
@pytest.mark.parametrize("name", ["CompensatedSGD", "CompensatedAdam"])
def test_compensation_on_sharded_tables_equals_one_device(chief, name):
    np.testing.assert_allclose(*chief(with_tables, name=name), rtol=1e-10)


def with_shared_augmentation(cluster):
    make_model()
    noise = keras.layers.GaussianNoise(0.5, seed=5)

    def model_fn(metrics=None):
        model = keras.Sequential([keras.Input((3,)), noise, keras.layers.Dense(1)])
        model.compile("sgd", "mse", metrics=metrics, jit_compile=False)
        return model

    metrics = [keras.metrics.MeanAbsoluteError()]
    with pytest.raises(ValueError, match="shared metric `mean_absolute_error`"):
        compare(lambda: model_fn(metrics), tfdist_ext.Asynchronous(), cluster)

    runs = [
        compare(model_fn, policy, cluster, step_seconds=1)
        for policy in (None, tfdist_ext.BoundedStaleness(0))
    ]
    return [run.final_loss for run in runs], noise.seed_generator.state.numpy().tolist()


@pytest.mark.full
def test_a_random_layer_from_outside_works_and_keeps_its_state(chief_of_four):
    (expected, found), state = chief_of_four(with_shared_augmentation)
    assert found == pytest.approx(expected, rel=1e-10) and state == [5, 0]
