"""Custom steps: the fallback to one replica, declarations, `tfdist_ext.batch`, and unseeded random numbers."""

import itertools

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.conformance.matrix import analyzed
from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored import programs_of_a_kind as custom
from tests.synchronous.mirrored.test_kinds_of_programs import assert_equal_to_one_device, regression
from tfdist_ext import batch
from tfdist_ext._src.step.analysis import planning
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.usefixtures("float64")


def warnings(caplog):
    return [message for message in caplog.messages if "not data-parallel" in message]


def full_batches():
    return tf.data.Dataset.from_tensor_slices(oracle.regression_data(10)).batch(5, drop_remainder=True)


def test_an_inconclusive_step_warns_once_with_the_line_the_cost_and_the_fix(caplog):
    assert_equal_to_one_device(lambda: analyzed.step(analyzed.SERIAL_LOSSES["Python"]), regression())
    (warning,) = warnings(caplog)
    assert "analyzed.py:" in warning and "2 times" in warning and "batch.per_example" in warning


@pytest.mark.full
def test_a_step_declared_global_does_not_warn(caplog):
    assert_equal_to_one_device(
        lambda: analyzed.declared(("global", analyzed.SERIAL_LOSSES["Python"])), regression()
    )
    assert not warnings(caplog)


@pytest.mark.full
def test_known_and_declared_code_is_not_analyzed(monkeypatch):
    analyzed_functions = []
    monkeypatch.setattr(planning, "analyze", analyzed_functions.append)
    with oracle.mirrored(2).scope():
        models = custom.compiled("mse", metrics=["mae"]), analyzed.declared(analyzed.DECLARED["mean"])
    for model in models:
        model.fit(regression(), verbose=0)
    assert not analyzed_functions


@pytest.mark.full
def test_the_analysis_executes_nothing():
    seen = []

    def loss(model, x, y):
        tf.numpy_function(lambda rows: seen.append(len(rows)), [x], [])
        return tf.reduce_mean(
            analyzed.errors(model, x + 1e-3 * tf.random.normal(tf.shape(x), dtype=x.dtype), y)
        )

    with oracle.mirrored(2).scope():
        model = analyzed.step(loss)
    model.fit(full_batches(), verbose=0)
    assert sorted(seen) == [2, 2, 3, 3]


@pytest.mark.ci_cases("<lambda>-True1")
@pytest.mark.parametrize(
    ("loss", "is_parallel"),
    [
        (lambda m, x, y: tf.reduce_sum(analyzed.errors(m, x, y)) / x.shape[0], True),
        (lambda m, x, y: tf.reduce_mean(analyzed.errors(m, x, y) * np.eye(x.shape[0])), True),
        (lambda m, x, y: tf.reduce_mean(analyzed.errors(m, x + np.ones((5, 3)), y)), False),
    ],
)
def test_steps_that_use_the_static_batch_size(loss, is_parallel, caplog):
    assert_equal_to_one_device(lambda: analyzed.step(loss), full_batches())
    assert len(warnings(caplog)) == (not is_parallel)


@pytest.mark.full
def test_a_step_that_changes_between_traces_runs_on_one_replica(caplog):
    def make():
        calls = itertools.count(1)

        def loss(model, x, y):
            return tf.sqrt([tf.reduce_mean(analyzed.errors(model, x, y)) for _ in range(next(calls))][-1])

        return analyzed.step(loss)

    assert_equal_to_one_device(make, regression())
    assert "different calls" in warnings(caplog)[0]


@pytest.mark.full
def test_an_adjusted_step_runs_eagerly(caplog):
    loss = analyzed.PARALLEL_LOSSES["per token"]
    assert_equal_to_one_device(lambda: custom.by_hand(loss, run_eagerly=True), regression())
    assert not warnings(caplog)


class Unbuilt(keras.Model):
    """Has no `call`, and layers that only its step builds."""

    def __init__(self):
        super().__init__()
        self.dense = keras.layers.Dense(1)

    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            loss = analyzed.PARALLEL_LOSSES["per token"](self.dense, x, y)
        self.optimizer.apply(tape.gradient(loss, self.trainable_variables), self.trainable_variables)
        return {"loss": loss}

    def test_step(self, data):
        return {"output": tf.reduce_mean(self.dense(data[0]))}


class Decorated(Unbuilt):
    @tf.function
    def train_step(self, data):
        x, y = data
        if self.optimizer.iterations > 2:
            y = 2 * y
        return super().train_step((x, y))


@pytest.mark.ci_cases("Unbuilt")
@pytest.mark.parametrize("kind", [Unbuilt, Decorated])
def test_a_step_builds_its_layers(kind, caplog):
    def make():
        model = kind()
        model.compile("adam")
        return model

    assert_equal_to_one_device(make, regression())
    assert not warnings(caplog)


class Pretrained(keras.Layer):
    def build(self, shape):
        self.kernel = self.add_weight(shape=(3, 1), initializer="zeros")
        self.kernel.assign([[1.0], [2.0], [3.0]])

    def call(self, x):
        return x @ self.kernel


class CreatesItsLayer(keras.Model):
    def build(self, shape):
        self.inner = Pretrained()

    def call(self, x):
        return self.inner(x)


@pytest.mark.parametrize("kind", [lambda: keras.Sequential([Pretrained()]), CreatesItsLayer])
def test_an_eager_model_keeps_what_build_assigns(kind):
    def make():
        model = kind()
        model.compile(keras.optimizers.SGD(1e-4), "mse", run_eagerly=True)
        return model

    runs = [oracle.train(one, make, regression(), epochs=1) for one in (oracle.mirrored(2), None)]
    oracle.assert_same_run(*runs)
    np.testing.assert_allclose(runs[0]["weights"][0][:, 0], [1, 2, 3], atol=0.1)


@pytest.mark.full
def test_batch_operations_in_a_custom_loop():
    strategy, x = oracle.mirrored(3), np.array([[1.0, 2.0], [3.0, 5.0]])

    def step(rows):
        with tf.GradientTape() as tape:
            tape.watch(rows)
            loss = tf.reduce_prod(batch.gather(rows)) * (tf.shape(rows)[0] / 2)
        return (
            batch.global_sum(rows, axis=0),
            batch.global_mean(rows),
            batch.gather(tape.gradient(loss, rows)),
        )

    (rows,) = strategy.experimental_distribute_dataset(oracle.batched(x, 2))
    for total, mean, gradient in strategy.experimental_local_results(
        strategy.run(tf.function(step), (rows,))
    ):
        assert total.numpy().tolist() == [4, 7] and mean == 2.75
        np.testing.assert_allclose(gradient, 30 / x)


def test_invalid_arguments(monkeypatch):
    with pytest.raises(ValueError, match="must include the batch axis"):
        batch.global_sum(np.ones((2, 2)), axis=1)
    with pytest.raises(ValueError, match="received a scalar"):
        batch.gather(1.0)
    with pytest.raises(ValueError, match="received 'average'"):
        batch.reduction("average")
    with oracle.mirrored(2).scope():
        model = batch.reduction("sum")(keras.Sequential([keras.layers.Dense(1, kernel_regularizer="l2")]))
        model.compile("sgd", "mse")
    monkeypatch.setenv("TFDIST_EXT_STEP_CHECK", "0")  # The check would move the step to one replica.
    with pytest.raises(ValueError, match="counted once per replica"):
        model.fit(regression(), verbose=0)


@pytest.mark.parametrize("dtype", ["int64", "uint16"])
def test_integers_of_a_declared_step_follow_their_aggregation(dtype):
    class Counting(keras.layers.Layer):
        def build(self, shape):
            self.local, self.gathered, self.steps = (
                self.add_weight((), "zeros", dtype, trainable=False, aggregation=aggregation)
                for aggregation in ("sum", "none", "none")
            )

        def call(self, x):
            self.local.assign_add(tf.cast(tf.shape(x)[0], dtype))
            self.gathered.assign_add(tf.cast(tf.shape(batch.gather(x))[0], dtype))
            self.steps.assign_add(tf.ones([], dtype))
            return x

    with oracle.mirrored(2).scope():
        counting = Counting()
        model = batch.reduction("mean")(
            keras.Sequential([keras.Input((3,)), counting, keras.layers.Dense(1)])
        )
        model.compile("sgd", "mse")
    # Batches of 4, 4 and 1: the second replica is empty in the last step.
    model.fit(oracle.batched(oracle.regression_data(9), 4), verbose=0, shuffle=False)
    assert [weight.numpy() for weight in counting.weights] == [9, 9, 3]


def test_a_declared_prediction_on_full_batches_may_call_merge_call():
    @batch.reduction("mean")
    class Merging(keras.Sequential):
        def predict_step(self, data):
            return data[0] * tf.distribute.get_replica_context().merge_call(lambda _: 2.0)

    with oracle.mirrored(2).scope():
        model = Merging([keras.Input((1,)), keras.layers.Identity()])
    assert model.predict_on_batch(np.ones((4, 1))).tolist() == [[2.0]] * 4


def test_prediction_advances_a_generator_on_empty_replicas_too():
    class Noisy(keras.layers.Layer):
        def __init__(self):
            super().__init__()
            self.generator = tf.random.Generator.from_seed(1)

        def call(self, x):
            return x + self.generator.normal([], dtype=x.dtype)

    with oracle.mirrored(2).scope():
        noisy = Noisy()
        model = batch.reduction("mean")(keras.Sequential([keras.Input((1,)), noisy]))
    before = noisy.generator.state.numpy().tolist()
    model.predict(np.ones((1, 1)), verbose=0)
    first, second = (copy.numpy().tolist() for copy in noisy.generator.state.values)
    assert first == second != before


@pytest.mark.full
def test_unseeded_noise_resumes_exactly(tmp_path):
    def loss(model, x, y):
        return tf.reduce_mean(analyzed.errors(model, x + keras.random.normal(tf.shape(x)), y))

    def train(folder, epochs):
        keras.backend.clear_session()
        keras.utils.set_random_seed(1)
        with oracle.mirrored(2).scope():
            model = analyzed.step(loss)
        state = TrainingState(model, regression())
        checkpoints = TrainingCheckpointManager(state, tmp_path / folder, save=EverySteps(2))
        model.fit(state.dataset, epochs=epochs, verbose=0, callbacks=[checkpoints.keras_callback()])
        return model.get_weights(), keras.random.normal(()).numpy()

    train("resumed", 1)
    np.testing.assert_equal(train("resumed", 2), train("whole", 2))
