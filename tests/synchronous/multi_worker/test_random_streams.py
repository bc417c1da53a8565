"""Random numbers on several workers, in Keras steps and in custom loops."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tests.synchronous.multi_worker.agreement import assert_identical, make_strategy

pytestmark = pytest.mark.processes


def train_with_dropout(seed=9):
    keras.config.set_floatx("float64")
    keras.utils.set_random_seed(seed)
    with make_strategy().scope():
        layers = [
            keras.layers.Dense(16),
            keras.layers.Dropout(0.4),
            keras.layers.GaussianNoise(0.1, seed=2),
            keras.layers.Dense(1),
        ]
        model = keras.Sequential([keras.Input((3,)), *layers])
        model.compile(keras.optimizers.SGD(0.05), "mse")
    data = oracle.batched(oracle.regression_data(rows=14), 4)
    history = model.fit(data, epochs=2, verbose=0, shuffle=False).history
    return {"weights": model.get_weights(), "history": history}


@pytest.mark.parametrize("layout", short([(2, 2)], [(2, 2), (3, 1), (4, 1)]), ids=str)
def test_dropout_equals_one_device(worker_pool, layout):
    (expected,) = worker_pool.run(train_with_dropout, num_workers=1)
    results = worker_pool.run(train_with_dropout, num_workers=layout[0], devices=layout[1])
    assert_identical(results)
    for one, other in zip(results[0]["weights"], expected["weights"], strict=True):
        np.testing.assert_allclose(one, other, rtol=0, atol=oracle.TOLERANCE)


def stateful_noise():
    keras.utils.set_random_seed(4)
    with make_strategy().scope():
        noise = keras.layers.Lambda(lambda x: x + tf.random.normal(tf.shape(x), dtype=x.dtype))
        model = keras.Sequential([keras.Input((2,)), noise])
    return model.predict(np.zeros((8, 2)), batch_size=4, verbose=0)


def test_stateful_noise_equals_one_device(worker_pool):
    keras.utils.set_random_seed(4)
    draw = tf.function(lambda: tf.random.normal([4, 2], dtype=dtype))
    results = worker_pool.run(stateful_noise)
    dtype = results[0].dtype
    np.testing.assert_array_equal(results, [np.concatenate([draw(), draw()])] * 2)


def dropout_masks():
    keras.utils.set_random_seed(4)
    strategy = make_strategy()
    with strategy.scope():
        dropout = keras.layers.Dropout(0.5)
        dropout.build((None, 256))

    @tf.function
    def masks():
        mask = strategy.run(lambda: dropout(tf.ones((1, 256)), training=True) > 0)
        return strategy.gather(mask, axis=0)

    return np.concatenate([masks().numpy() for _ in range(2)])


def test_dropout_masks_differ_between_workers_and_steps(worker_pool):
    results = worker_pool.run(dropout_masks)
    assert_identical(results)
    masks = results[0]
    assert masks.shape == (4, 256)  # Two steps of two workers.
    for index, one in enumerate(masks):
        for other in masks[index + 1 :]:
            # Two independent fair masks of 256 bits agree on 128 +- 8 places; 200 is nine standard deviations away.
            assert np.sum(one == other) < 200


def initial_weights():
    with make_strategy().scope():
        layer = keras.layers.Dense(4)
        layer.build((None, 3))
    own = np.random.random()
    return layer.get_weights(), own


def test_unseeded_workers_start_from_the_chiefs_weights(worker_pool):
    results = worker_pool.run(initial_weights)
    assert_identical([weights for weights, _ in results])
    assert results[0][1] != results[1][1]  # They are really unseeded.
