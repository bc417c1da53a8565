"""Models train under TensorFlow's `TPUStrategy` as on one XLA-compiled device, where that strategy allows it."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers

from tests.support import tpu_emulator as emulator
from tests.tools.strategies import test_batch_under_stock_strategies as batch_programs
from tfdist_ext.layers import ShardedEmbedding
from tfdist_ext.optimizers import RowWiseAdagrad

pytestmark = [pytest.mark.processes, pytest.mark.tpu]

# Most IDs repeat within a replica and across replicas.
IDS = np.random.default_rng(0).integers(0, 7, (16, 4))


def table(**options):
    return layers.Embedding(7, 4, **options)


def attention(ids):
    hidden = table(mask_zero=True)(ids)
    return layers.LayerNormalization()(hidden + layers.MultiHeadAttention(2, 2)(hidden, hidden))


def images(ids):
    hidden = layers.RandomFlip()(layers.Reshape((4, 4, 1))(table()(ids)))
    hidden = layers.BatchNormalization()(layers.Conv2D(2, 3, use_bias=False)(hidden))
    return layers.Dropout(0.2)(layers.MaxPooling2D()(hidden))


def sharded(ids, **options):
    return ShardedEmbedding(7, 4, **options)(ids)


def trained(strategy, hidden=lambda ids: table()(ids), optimizer=lambda: keras.optimizers.SGD(0.1)):
    keras.utils.set_random_seed(7)
    with strategy.scope():
        ids = keras.Input((4,), dtype="int64")
        model = keras.Model(ids, layers.Dense(1)(layers.Flatten()(hidden(ids))))
        model.compile(optimizer(), "mse", jit_compile=False)
    # The public argument refuses layers for augmentation, although XLA compiles this one.
    model._jit_compile = not isinstance(strategy, tf.distribute.TPUStrategy)
    data = tf.data.Dataset.from_tensor_slices((IDS, np.ones((16, 1), "float32")))
    model.fit(data.batch(8, drop_remainder=True), shuffle=False, verbose=0)
    return model.get_weights()


def assert_equals_one_device(train, cores):
    expected = train(tf.distribute.get_strategy())
    for found, wanted in zip(
        train(tf.distribute.TPUStrategy(emulator.resolver(cores))), expected, strict=True
    ):
        # A few steps on values near 1, each with some float32 roundings of 6e-8.
        np.testing.assert_allclose(found, wanted, rtol=0, atol=2e-6)


CASES = {
    "images": (1, {"hidden": images}),
    "lstm": (4, {"hidden": lambda ids: layers.LSTM(3)(table(mask_zero=True)(ids))}),
    "attention": (4, {"hidden": attention}),
    "accumulation": (8, {"optimizer": lambda: keras.optimizers.SGD(0.1, gradient_accumulation_steps=2)}),
    "ShardedEmbedding": (2, {"hidden": sharded}),
    "pooled": (2, {"hidden": functools.partial(sharded, combiner="mean", mask_zero=True)}),
    "RowWiseAdagrad": (4, {"optimizer": lambda: RowWiseAdagrad(0.5)}),
    "RowWiseAdagrad_sharded": (2, {"hidden": sharded, "optimizer": lambda: RowWiseAdagrad(0.5)}),
    "RowWiseAdagrad_clipped": (1, {"optimizer": lambda: RowWiseAdagrad(0.5, global_clipnorm=0.1)}),
}


@pytest.mark.ci_cases("images", "RowWiseAdagrad")
@pytest.mark.parametrize("name", CASES)
def test_a_model_trains_as_on_one_device(name):
    cores, options = CASES[name]
    assert_equals_one_device(functools.partial(trained, **options), cores)


@pytest.mark.full
def test_a_loss_on_the_whole_batch_trains_as_on_one_device():
    assert_equals_one_device(batch_programs.trained_weights, 4)


@pytest.mark.ci_cases("4")
@pytest.mark.parametrize("cores", [1, 4])
def test_operations_on_the_whole_batch_have_the_values_and_gradients_of_one_device(cores):
    strategy, x = tf.distribute.TPUStrategy(emulator.resolver(cores)), batch_programs.X.astype("float32")
    parts = strategy.experimental_distribute_values_from_function(
        lambda context: tf.constant(np.split(x, cores)[context.replica_id_in_sync_group])
    )
    found = tf.function(lambda: strategy.run(batch_programs.values_and_gradients, (parts, float(cores))))()
    for name, (value, gradient) in batch_programs.values_and_gradients(tf.constant(x), 1).items():
        values, gradients = map(strategy.experimental_local_results, found[name])
        # Sums of at most 24 float32 values near 1.
        np.testing.assert_allclose(values, [value] * cores, rtol=1e-5, atol=1e-6, err_msg=name)
        np.testing.assert_allclose(np.concatenate(gradients), gradient, rtol=1e-5, atol=1e-6, err_msg=name)
