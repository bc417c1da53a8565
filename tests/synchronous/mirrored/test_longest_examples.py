"""Replicas pad text to the longest example of the global batch."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.synchronous.mirrored import oracle

pytestmark = pytest.mark.usefixtures("float64")
WORDS = list("abcdef")
# The last batch leaves one replica without examples.
TEXTS = ["a b c", "b c d", "a b c d e f a", "f e d c", "c c a b d e", "a b f", "d d e", "f a b", "b a d f e"]


class Tokens(keras.layers.Layer):
    def __init__(self, is_nested):
        super().__init__()
        self.is_nested = is_nested

    def call(self, texts):
        ids = tf.strings.to_hash_bucket_fast(tf.strings.split(texts[:, 0]), 7) + 1
        return (
            tf.cond(tf.size(texts) >= 0, ids.to_tensor, ids.to_tensor) if self.is_nested else ids.to_tensor()
        )


TOKENIZERS = {
    "keras": lambda: keras.layers.TextVectorization(vocabulary=WORDS),
    "custom": lambda: Tokens(is_nested=False),
    "nested": lambda: Tokens(is_nested=True),
}


def build(name):
    keras.utils.set_random_seed(1)
    layers = keras.layers
    # The convolution drops the mask, so the mean includes the padding.
    pooled = [layers.Embedding(8, 2), layers.Conv1D(2, 2, padding="same"), layers.GlobalAveragePooling1D()]
    return keras.Sequential([keras.Input((1,), dtype="string"), TOKENIZERS[name](), *pooled, layers.Dense(1)])


def batches():
    return tf.data.Dataset.from_tensor_slices(([[text] for text in TEXTS], np.arange(9.0)[:, None])).batch(4)


def fit(strategy, name, is_eager):
    with strategy.scope():
        model = build(name)
        model.compile("sgd", "mse", run_eagerly=is_eager)
    model.fit(batches(), shuffle=False, verbose=0)
    return *model.get_weights(), model.evaluate(batches(), verbose=0), model.predict(batches(), verbose=0)


def loop(strategy):
    with strategy.scope():
        model, optimizer = build("keras"), keras.optimizers.SGD()

    def step(x, y):
        with tf.GradientTape() as tape:
            loss = keras.losses.MeanSquaredError()(y, model(x))
        optimizer.apply(tape.gradient(loss, model.trainable_weights), model.trainable_weights)

    run = tf.function(lambda batch: strategy.run(step, batch))
    for batch in strategy.experimental_distribute_dataset(batches()):
        run(batch)
    return model.get_weights()


def assert_equal_to_one_device(train, *arguments):
    found, expected = (train(one, *arguments) for one in (oracle.mirrored(2), tf.distribute.get_strategy()))
    for one, other in zip(found, expected, strict=True):
        # Keras tracks the loss in float32.
        np.testing.assert_allclose(one, other, rtol=1e-6 if np.ndim(one) == 0 else 0, atol=oracle.TOLERANCE)


@pytest.mark.ci_cases("keras-False")
@pytest.mark.parametrize("is_eager", [False, True])
@pytest.mark.parametrize("name", TOKENIZERS)
def test_fit_evaluate_and_predict(name, is_eager):
    assert_equal_to_one_device(fit, name, is_eager)


@pytest.mark.full
def test_a_custom_loop():
    assert_equal_to_one_device(loop)
