"""`strategy.run` keeps the semantics of `tf.distribute`, and warns of what counts once per replica."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.single_host import oracle
from tfdist_ext.synchronous import custom_loops

pytestmark = pytest.mark.usefixtures("float64")


class Counting(keras.layers.Layer):
    def __init__(self, total):
        super().__init__()
        self.total, self.seen = total, self.add_weight(shape=(), initializer="zeros", trainable=False)

    def call(self, x):
        self.seen.assign_add(self.total(x))
        return x


def train(strategy, penalty=lambda model: 0.0, change=lambda g, w: g, total=None):
    keras.utils.set_random_seed(1)
    with strategy.scope():
        layers = [keras.layers.Dense(1, kernel_regularizer="l2"), *([Counting(total)] if total else [])]
        model = keras.Sequential([keras.Input((3,)), *layers])
        optimizer = keras.optimizers.SGD(0.1)

    def step(x, y):
        weights = model.trainable_weights
        with tf.GradientTape() as tape:
            loss = keras.losses.MeanSquaredError()(y, model(x)) + penalty(model)
        optimizer.apply(list(map(change, tape.gradient(loss, weights), weights)), weights)

    run = tf.function(lambda batch: strategy.run(step, batch))
    for batch in strategy.experimental_distribute_dataset(oracle.batched(oracle.regression_data(8), 4)):
        run(batch)
    return np.concatenate([np.ravel(weight) for weight in model.get_weights()])


def replicas():
    return tf.distribute.get_strategy().num_replicas_in_sync


def clipped_sum(gradient, _):
    total = tf.distribute.get_replica_context().all_reduce("SUM", gradient)
    return tf.clip_by_norm(total, 0.1) / replicas()


# The words of the warning, the form that counts once per replica, and the form that equals one device.
CASES = {
    "regularization term": (
        {"penalty": lambda model: sum(model.losses)},
        {"penalty": lambda model: tf.nn.scale_regularization_loss(sum(model.losses))},
    ),
    "function of the weights": (
        {"change": lambda g, w: g + 0.1 * w},
        {"change": lambda g, w: g + 0.1 * w / replicas()},
    ),
    "clips or normalizes": ({"change": lambda g, _: tf.clip_by_norm(g, 0.1)}, {"change": clipped_sum}),
    "from its own examples": ({"total": tf.reduce_sum}, {"total": tfdist_ext.batch.global_sum}),
}


@pytest.mark.full
@pytest.mark.parametrize("words", CASES)
def test_only_the_form_that_differs_is_reported(words, caplog, monkeypatch):
    monkeypatch.setattr(custom_loops, "_reported", set())
    per_replica, right = CASES[words]
    expected = train(tf.distribute.get_strategy(), **per_replica)

    def warnings():
        return [message for message in caplog.messages if "strategy.run" in message]

    np.testing.assert_allclose(train(oracle.mirrored(2), **right), expected, rtol=0, atol=oracle.TOLERANCE)
    assert not warnings()
    assert np.abs(train(oracle.mirrored(2), **per_replica) - expected).max() > 1e-4
    (warning,) = warnings()
    assert words in warning and "test_custom_loop_warnings.py:" in warning


def test_a_gradient_penalty_is_not_taken_for_clipping(caplog, monkeypatch):
    def penalty(model):
        x = tf.ones([2, 3], tf.float64)
        with tf.GradientTape() as tape:
            tape.watch(x)
            outputs = model(x)
        return tf.nn.compute_average_loss(tf.norm(tape.gradient(outputs, x), axis=1))

    monkeypatch.setattr(custom_loops, "_reported", set())
    train(oracle.mirrored(2), penalty, change=lambda g, w: g + 0.1 * w)
    (warning,) = [message for message in caplog.messages if "strategy.run" in message]
    assert "function of the weights" in warning


def sum_above_two(x):
    total = 0.0
    for index in tf.range(tf.shape(x)[0]):
        if x[index] > 2:
            total += x[index]
    return total


@pytest.mark.full
def test_autograph_converts_what_a_lambda_or_a_nested_function_calls():
    strategy = oracle.mirrored(2)

    @tf.function
    def run(batch):
        def nested(x):
            return sum_above_two(x)

        functions = (lambda x: sum_above_two(x), nested, functools.partial(nested))
        return [strategy.reduce("SUM", strategy.run(function, (batch,)), None) for function in functions]

    (batch,) = strategy.experimental_distribute_dataset(tf.data.Dataset.from_tensors(tf.range(8.0)))
    assert list(map(float, run(batch))) == [3 + 4 + 5 + 6 + 7] * 3
