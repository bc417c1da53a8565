"""Variables with `overwrite_with_gradient`, such as the scales of float8 layers, get the values of one device."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored.test_custom_steps import warnings

# Float32 sums of 8 terms in another order. Rounding to 8 bits repeats exactly, because the shares are powers of two.
TOLERANCE = 1e-6


def float8(kind=keras.Sequential):
    dense = keras.layers.Dense  # Without a bias, whose gradient Keras rounds to bfloat16 on each replica.
    model = kind([keras.Input((3,)), dense(4, "tanh", use_bias=False), dense(1, use_bias=False)])
    model.quantize("float8")
    model.compile(keras.optimizers.SGD(0.05), "mse")
    return model


def batches(size=8):
    """The last global batch has one example, so a replica is empty."""
    return oracle.batched(tuple(part.astype("float32") for part in oracle.regression_data(25)), size)


def train(strategy, make, data=batches):
    return oracle.train(strategy, make, data, evaluates=False)


class SmallestInput(keras.layers.Layer):
    """Keeps the negated smallest magnitude of its input, which is no sum, mean or maximum of the replicas' values."""

    def build(self, shape):
        self.seen = self.add_weight(shape=(), initializer="zeros", overwrite_with_gradient=True)

    def call(self, x):
        through = tf.custom_gradient(lambda x, seen: (x, lambda dy: (dy, -tf.reduce_min(tf.abs(x)))))
        return through(x, tf.convert_to_tensor(self.seen))


def with_custom_state():
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1), SmallestInput()])
    model.compile(keras.optimizers.SGD(0.05), "mse")
    return model


class CustomStep(keras.Sequential):
    def train_step(self, data):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(self(data[0], training=True) - data[1]))
        self.optimizer.apply(tape.gradient(loss, self.trainable_variables), self.trainable_variables)
        return {"loss": loss}


def test_float8_training_is_data_parallel(caplog):
    oracle.assert_same_run(train(oracle.mirrored(2), float8), train(None, float8), TOLERANCE)
    assert not warnings(caplog)


@pytest.mark.full
@pytest.mark.parametrize("make", [with_custom_state, lambda: float8(CustomStep)])
def test_other_steps_run_on_one_replica(make, caplog):
    oracle.assert_same_run(train(oracle.mirrored(2), make), train(None, make), TOLERANCE)
    assert len(warnings(caplog)) == 1


@pytest.mark.full
def test_float8_in_a_custom_loop():
    strategy = oracle.mirrored(2)
    keras.utils.set_random_seed(11)
    with strategy.scope():
        model = float8()

    def step(x, y):
        with tf.GradientTape() as tape:
            loss = keras.losses.MeanSquaredError()(y, model(x, training=True))
        model.optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)

    run = tf.function(lambda batch: strategy.run(step, batch))
    for batch in strategy.experimental_distribute_dataset(batches().repeat(2)):
        run(batch)
    for actual, expected in zip(model.get_weights(), train(None, float8)["weights"], strict=True):
        np.testing.assert_allclose(actual, expected, rtol=0, atol=TOLERANCE)
