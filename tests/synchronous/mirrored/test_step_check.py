"""The check before the first step catches what the analysis misses, and changes nothing."""

import threading

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.conformance.matrix import analyzed, boundary
from tests.conformance.matrix.cases import CASES
from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored import programs_of_a_kind as custom
from tests.synchronous.mirrored.test_custom_steps import warnings
from tests.synchronous.mirrored.test_kinds_of_programs import assert_equal_to_one_device, regression
from tfdist_ext import batch
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.check import check
from tfdist_ext._src.step.keras import analyzed_steps

pytestmark = pytest.mark.usefixtures("float64")
MISSED = [
    "boundary: loss reads the model",
    "boundary: static branch",
    "boundary: eager switch",
    "boundary: attention over examples",
]


@pytest.fixture
def checks(monkeypatch):
    """The findings of the checks that ran to their end."""
    found, original = [], check._run
    monkeypatch.setattr(check, "_run", lambda *args: found.append(original(*args)) or found[-1])
    return found


def wrongly_declared():
    return analyzed.declared(("mean", custom.STEP_LOSSES["ratio of sums"]))


@pytest.mark.full
@pytest.mark.parametrize("name", MISSED)
def test_the_check_alone_catches_a_step_that_the_analysis_accepts(name, monkeypatch, caplog):
    monkeypatch.setattr(analyzed_steps, "verdict_of", lambda *args, **kwargs: Verdict())

    def train(strategy):
        keras.utils.set_random_seed(11)
        with oracle.scope_of(strategy):
            model = CASES[name].model()
        CASES[name].train(model, CASES[name], 4)
        return np.concatenate([np.ravel(weight) for weight in model.get_weights()])

    np.testing.assert_allclose(train(oracle.mirrored(2)), train(None), rtol=0, atol=oracle.TOLERANCE)
    assert "the gradient of `" in warnings(caplog)[0]


def test_a_wrong_declaration_runs_on_one_replica(caplog):
    assert_equal_to_one_device(wrongly_declared, regression())
    (warning,) = warnings(caplog)
    assert "kernel` differs" in warning and ".py:" in warning and "does not hold" in warning


@pytest.mark.full
def test_a_step_whose_split_trial_fails_runs_on_one_replica(monkeypatch, caplog):
    monkeypatch.setattr(check.Trial, "split", lambda *args: 1 / 0)
    assert_equal_to_one_device(wrongly_declared, regression())
    (warning,) = warnings(caplog)
    assert "it fails when 4 examples are split over two replicas (ZeroDivisionError" in warning


@pytest.mark.full
@pytest.mark.parametrize(("loss", "warns"), [("per token", True), ("gradient reversal", False)])
def test_an_unchecked_step_warns_if_it_gathers_or_rescales(loss, warns, monkeypatch, caplog):
    monkeypatch.setattr(check.Trial, "whole", lambda *args: 1 / 0)
    with oracle.mirrored(2).scope():
        model = analyzed.step(analyzed.PARALLEL_LOSSES[loss])
    model.fit(regression(), verbose=0)
    found = [r.message for r in caplog.records if r.levelname == "WARNING" and "not checked" in r.message]
    assert len(found) == warns and all("ZeroDivisionError" in message for message in found)


@pytest.mark.full
def test_a_static_branch_that_cannot_be_analyzed_sees_the_global_batch(monkeypatch):
    def loss(model, x, y):
        if x.shape[0] is not None:  # Fails for the odd sizes of the analysis.
            x = tf.reshape(tf.reverse(tf.reshape(x, [x.shape[0] // 2, 2, 3]), [1]), [-1, 3])
        return tf.reduce_mean(analyzed.errors(model, x, y))

    monkeypatch.setenv("TFDIST_EXT_STEP_CHECK", "0")
    data = tf.data.Dataset.from_tensor_slices(oracle.regression_data(12)).batch(6, drop_remainder=True)
    assert_equal_to_one_device(lambda: analyzed.step(loss), data)


@pytest.mark.full
def test_a_wrong_per_example_declaration_runs_on_one_replica(caplog):
    centered = batch.per_example(analyzed.in_python)
    assert_equal_to_one_device(
        lambda: analyzed.step(lambda m, x, y: analyzed.MSE()(y, m(centered(x)))), regression()
    )
    assert "differs when 4 examples" in warnings(caplog)[0]


@pytest.mark.full
def test_stock_models_are_not_checked(checks):
    with oracle.mirrored(2).scope():
        model = boundary.network()
    model.fit(regression(), verbose=0)
    assert not checks


@pytest.mark.full
@pytest.mark.parametrize("steps_per_execution", [1, 3])
def test_the_check_is_quiet_on_noise_and_leaves_no_trace(steps_per_execution, checks, monkeypatch, caplog):
    class Noisy(keras.layers.Layer):
        def __init__(self):
            super().__init__()
            self.generator = tf.random.Generator.from_seed(1)

        def call(self, x):
            return x + self.generator.normal(tf.shape(x), dtype=x.dtype)

        def compute_output_shape(self, shape):
            return shape

    def make():
        layers = keras.layers
        model = boundary.network(layers.BatchNormalization(), layers.Dropout(0.3), Noisy())
        model.compile("adam", "mse", steps_per_execution=steps_per_execution)
        return model

    def shuffled():
        return tf.data.Dataset.from_tensor_slices(oracle.regression_data(22)).shuffle(22, seed=1).batch(6)

    checked = oracle.train(oracle.mirrored(2), make, shuffled)
    # Each trace is checked. The generator makes `evaluate` discard its trace for many batches, and trace again.
    assert checks == [check.Outcome()] * 3 and not warnings(caplog)
    monkeypatch.setenv("TFDIST_EXT_STEP_CHECK", "0")
    oracle.assert_same_run(checked, oracle.train(oracle.mirrored(2), make, shuffled), tolerance=0)
    assert len(checks) == 3


@pytest.mark.full
@pytest.mark.skipif(
    tuple(map(int, keras.__version__.split(".")[:2])) < (3, 16),
    reason="Earlier releases trace one device with an unknown batch size.",
)
def test_a_step_sees_the_static_size_that_one_device_sees_without_drop_remainder(caplog):
    assert_equal_to_one_device(lambda: boundary.network(boundary.CentersIfStatic()), regression(12))
    assert_equal_to_one_device(boundary.static_negatives, regression(12))
    assert not warnings(caplog)


@pytest.mark.full
def test_a_fixed_per_replica_size_is_an_error_that_names_the_fix():
    with oracle.mirrored(2).scope():
        model = analyzed.step(lambda m, x, y: tf.reduce_mean(analyzed.errors(m, tf.reshape(x, [2, 3]), y)))
    with pytest.raises(
        ValueError, match=r"2 examples of one replica, but not for the 4 .*tf.shape\(x\)\[0\]"
    ):
        model.fit(regression(12), verbose=0)


@pytest.mark.full
def test_the_check_keeps_python_flags_and_the_random_numbers_of_the_input():
    trials, drawn = [], []

    def draw_on_another_thread():
        """Stands for the thread of an input pipeline that prefetches during the check."""
        thread = threading.Thread(target=lambda: drawn.append(np.random.normal()))
        thread.start()
        thread.join()

    def make():
        def update(model, gradients_of, x):
            if not model.is_ready:
                model.state.assign_add(tf.ones(3, x.dtype))
            model.is_ready = replica_state.is_trial()
            if model.is_ready:
                trials.append(draw_on_another_thread())
            model.train(gradients_of())

        model = batch.reduction("mean")(analyzed.step(update=update))
        model.is_ready = False
        return model

    actual = oracle.train(oracle.mirrored(2), make, regression, epochs=1, evaluates=False)
    drawn.append(np.random.normal())
    assert trials and drawn == np.random.RandomState(11).normal(size=len(trials) + 1).tolist()
    oracle.assert_same_run(actual, oracle.train(None, make, regression, epochs=1, evaluates=False))


@pytest.mark.full
def test_a_custom_train_function_can_be_called_in_a_tf_function():
    strategy = oracle.mirrored(2)
    with strategy.scope():
        model = analyzed.step()
        model.optimizer.build(model.trained)
    model.make_train_function()
    tf.function(model.train_function)(iter(strategy.experimental_distribute_dataset(regression())))
    assert model.optimizer.iterations == 1


@pytest.mark.ci_cases("False")
@pytest.mark.parametrize("is_declared", [False, True])
def test_an_unchecked_loss_of_ragged_arguments_runs_on_one_replica(monkeypatch, caplog, is_declared):
    def loss(y_true, y_pred):
        return tf.reduce_sum(tf.square(y_true.to_tensor(shape=[None, 1]) - y_pred), 1)

    monkeypatch.setattr(check.Trial, "whole", lambda *args: 1 / 0)
    x, y = oracle.regression_data(4)
    with oracle.mirrored(2).scope():
        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
        model.compile("sgd", batch.per_example(loss) if is_declared else loss)
    model.fit(oracle.batched((x, tf.RaggedTensor.from_tensor(y)), 4), verbose=0, shuffle=False)
    assert (
        ("neither analyzed nor checked" in caplog.text)
        == ("one replica computes" in caplog.text)
        != is_declared
    )
