"""Losses, logs and metrics that Keras did not make: is the run still the one device's? float64, ragged batches."""

import contextlib

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.base import compat

pytestmark = pytest.mark.usefixtures("float64")


def network():
    return [keras.layers.Dense(4, activation="tanh"), keras.layers.Dense(1)]


def compiled(loss):
    model = keras.Sequential([keras.Input((3,)), *network()])
    model.compile(keras.optimizers.SGD(0.1), loss)
    return model


def squares(y, prediction):
    return keras.ops.square(y - prediction)


COMPILED_LOSSES = {
    "a function that returns the mean": lambda: lambda y, p: keras.ops.mean(squares(y, p)),
    "reduction none, which the tape sums": lambda: keras.losses.MeanSquaredError(reduction="none"),
}


@pytest.mark.full
@pytest.mark.parametrize("name", sorted(COMPILED_LOSSES))
def test_compiled_loss_without_keras_own_mean(name):
    data = oracle.batched(oracle.regression_data(rows=13), 4)
    runs = [
        oracle.train(s, lambda: compiled(COMPILED_LOSSES[name]()), data) for s in (None, oracle.mirrored(2))
    ]
    assert oracle.largest_difference(runs[1], runs[0]) <= oracle.TOLERANCE
    assert runs[1]["history"]["loss"] == pytest.approx(runs[0]["history"]["loss"], rel=1e-6)


@pytest.mark.full
def test_a_metric_function_may_return_more_values_than_there_are_examples():
    def create():
        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(10)])
        model.compile("sgd", "mse", metrics=[lambda y, p: tf.reduce_mean(tf.abs(y - p), 0)])
        return model

    data = oracle.batched(oracle.regression_data(rows=13), 4)
    one, two = (oracle.train(s, create, data)["evaluation"] for s in (None, oracle.mirrored(2)))
    assert two == pytest.approx(one, rel=1e-6)


MSE = keras.losses.MeanSquaredError


def loop_weights(strategy, as_function, loss_of):
    keras.utils.set_random_seed(3)
    with oracle.scope_of(strategy):
        model = keras.Sequential([keras.Input((3,)), *network()])
        optimizer = keras.optimizers.SGD(0.1)
        optimizer.build(model.trainable_variables)

    def step(batch):
        x, y = batch
        with tf.GradientTape() as tape:
            loss = loss_of(y, model(x))
        gradients = tape.gradient(loss, model.trainable_variables)
        optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))

    data = oracle.batched(oracle.regression_data(rows=13), 4)
    if strategy is None:
        for batch in data:
            step(batch)
        return model.get_weights()
    run = tf.function(step) if as_function else step
    outer = (lambda batch: strategy.run(run, args=(batch,))) if as_function else None
    outer = outer or tf.function(lambda batch: strategy.run(run, args=(batch,)))
    for batch in strategy.experimental_distribute_dataset(data):
        outer(batch)
    return model.get_weights()


LOOP_LOSSES = {
    "keras object": lambda y, p: MSE()(y, p),
    "average": lambda y, p: tf.nn.compute_average_loss(squares(y, p)[:, 0], global_batch_size=4),
    "sum over the global batch size": lambda y, p: tf.reduce_sum(squares(y, p)) * (1.0 / 4),
}


@pytest.mark.full
@pytest.mark.parametrize("as_function", [False, True])
@pytest.mark.parametrize("name", sorted(LOOP_LOSSES))
def test_custom_loops_follow_tf_distributes_convention(name, as_function):
    # A function given to strategy.run must know the rows of its batch as one that is called in a function does.
    actual = loop_weights(oracle.mirrored(2), as_function, LOOP_LOSSES[name])
    for one, other in zip(actual, loop_weights(None, False, LOOP_LOSSES[name]), strict=True):
        np.testing.assert_allclose(one, other, rtol=0, atol=oracle.TOLERANCE)


@pytest.mark.full
def test_a_metric_shared_by_a_custom_loop_and_evaluate():
    # Counts true positives: 3 in `evaluate`; the loop adds 3 more of its own batch.
    strategy = oracle.mirrored(2)
    with strategy.scope():
        metric = keras.metrics.TruePositives(name="positives")
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, kernel_initializer="ones")])
        model.compile("sgd", "mse", metrics=[metric])
    x = np.array([[1.0], [1.0], [1.0], [0.0]])
    data = oracle.batched((x, x), 4)

    @tf.function
    def add(batch):
        strategy.run(lambda values: metric.update_state(values, values), args=(batch,))

    def evaluated():
        return float(model.evaluate(data, verbose=0, return_dict=True)["positives"])

    assert evaluated() == 3.0
    for _ in range(2):
        metric.reset_state()
        for batch in strategy.experimental_distribute_dataset(tf.data.Dataset.from_tensor_slices(x).batch(4)):
            add(batch)
        assert float(metric.result()) == 3.0
        assert evaluated() == 3.0


class KnownRows(keras.Layer):
    """Masks some rows."""

    def compute_mask(self, x, mask=None):
        return keras.ops.any(x > 0.6, axis=-1)

    def call(self, x):
        return x


def mean_of_batch(y, prediction):
    return keras.ops.mean(squares(y, prediction))


def root_of_mean(y, prediction):
    return keras.ops.sqrt(mean_of_batch(y, prediction))


def relative_to_mean(y, prediction):
    return keras.ops.mean(squares(y, prediction), axis=-1) / mean_of_batch(y, prediction)


def logs_of_masked_rows(strategy, metric, batch_size, weighted):
    data = oracle.regression_data(rows=11)
    with strategy.scope() if strategy else contextlib.nullcontext():
        keras.utils.set_random_seed(1)
        inputs = keras.Input((3,))
        model = keras.Model(inputs, keras.layers.Dense(1)(KnownRows()(inputs)))
        model.compile("sgd", "mse", **{"weighted_metrics" if weighted else "metrics": [metric]})
    weights = np.linspace(0.1, 2.0, 11) if weighted else None
    logs = model.fit(*data, batch_size, sample_weight=weights, shuffle=False, verbose=0).history
    return logs[metric.__name__][0]


@pytest.mark.parametrize("weighted", short([True], [False, True]))
@pytest.mark.parametrize(
    ("metric", "batch_size"),
    [
        (relative_to_mean, 4),
        *(pytest.param(one, 1, marks=pytest.mark.full) for one in (mean_of_batch, root_of_mean)),
    ],
)
def test_metrics_of_masked_and_weighted_rows_that_depend_on_others(metric, batch_size, weighted):
    one, two = (
        logs_of_masked_rows(strategy, metric, batch_size, weighted) for strategy in (None, oracle.mirrored(2))
    )
    np.testing.assert_allclose(two, one, rtol=1e-12)


@pytest.mark.full
def test_a_number_for_a_batch_of_weighted_rows_is_refused_as_by_keras():
    with pytest.raises(ValueError):  # Shapes that do not fit.
        logs_of_masked_rows(None, root_of_mean, 4, weighted=True)
    with pytest.raises(tf.errors.InvalidArgumentError, match="Return a value per example"):
        logs_of_masked_rows(oracle.mirrored(2), root_of_mean, 4, weighted=True)


@pytest.mark.full
def test_more_labels_than_examples_fail_as_on_one_device():
    def make():
        return compiled("mse")

    x, y = np.zeros((4, 3)), np.zeros((8, 1))
    data = tf.data.Dataset.from_tensors((x, y)).repeat(2).map(lambda a, b: (tf.identity(a), tf.identity(b)))
    with pytest.raises((ValueError, tf.errors.InvalidArgumentError), match="Incompatible shapes"):
        oracle.train(oracle.mirrored(2), make, data)


@pytest.mark.full
def test_a_batch_known_to_be_smaller_than_the_replicas():
    def make():
        inputs = keras.Input((3,))
        doubled = keras.layers.Add()([inputs, inputs])
        model = keras.Model(inputs, keras.layers.Dense(1)(doubled))
        model.compile(keras.optimizers.SGD(0.1), "mse")
        return model

    x, y = oracle.regression_data(rows=6)
    data = tf.data.Dataset.from_tensor_slices((x, y)).batch(2, drop_remainder=True)
    oracle.assert_same_run(oracle.train(oracle.mirrored(3), make, data), oracle.train(None, make, data))


def test_a_model_of_another_scope_is_refused_with_the_fix():
    model = compiled("mse")
    with oracle.mirrored(2).scope(), pytest.raises(ValueError, match="created outside the scope"):
        model.fit(oracle.batched(oracle.regression_data(rows=8), 4), verbose=0)


@pytest.mark.full
def test_plain_models_load_with_their_optimizer_while_strategies_are_in_use(tmp_path):
    assert issubclass(tfdist_ext.MirroredStrategy, tf.distribute.MirroredStrategy)  # The bridge is installed.
    model = compiled("mse")
    data = oracle.batched(oracle.regression_data(rows=8), 4)
    model.fit(data, verbose=0)
    model.save(tmp_path / "model.keras")
    loaded = keras.models.load_model(tmp_path / "model.keras")
    assert int(loaded.optimizer.iterations) == 2
    loaded.fit(data, verbose=0)
    assert int(loaded.optimizer.iterations) == 4


@pytest.mark.full
def test_the_logged_loss_of_an_output_is_the_mean_over_rows():
    """One device gives a last batch of another size the weight of one row (3.16), or all batches the same (3.15)."""
    x = np.arange(11.0)[:, None]
    with oracle.mirrored(2).scope():
        inputs = keras.Input((1,))
        model = keras.Model(
            inputs, [keras.layers.Identity(name="a")(inputs), keras.layers.Identity(name="b")(inputs)]
        )
        model.compile(loss=["mae", "mse"])
    logs = model.evaluate(oracle.batched((x, (0 * x, 0 * x)), 4), verbose=0, return_dict=True)
    # Means of 0 to 3, 4 to 7 and 8 to 10.
    rows = [4, 4, 3] if compat.KERAS_LOGS_OUTPUTS_BY_ROWS else [1, 1, 1]
    assert logs["a_loss"] == pytest.approx(np.average([1.5, 5.5, 9.0], weights=rows), abs=1e-14)
