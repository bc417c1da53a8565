"""Replicas draw the random numbers of one device. Where a part is not enough, one replica draws them all."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support import random_programs as programs
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster.environment import STEP_CHECK
from tfdist_ext._src.step.keras import differences

pytestmark = pytest.mark.usefixtures("float64")


@tfdist_ext.batch.reduction("mean")
class Declared(keras.Model):
    pass


class Converted(keras.Model):
    @tf.function
    def train_step(self, data):
        return keras.Model.train_step(self, (self.corrupt(data[0]), data[1]))

    def corrupt(self, x):
        return x + keras.random.normal(tf.shape(x)) * keras.random.normal(())


def noisy_loss(y_true, y_pred):
    return (y_true + keras.random.normal(tf.shape(y_pred)) - y_pred) ** 2


MIXED = ["dropout", "normal", "one layer, two layouts", "noisy weights"]
CASES = {
    **{name: (group, {}) for name, group in programs.GROUPS.items()},
    "eager": ([*MIXED, *programs.CONTROL_FLOW], {"run_eagerly": True}),
    "eager stock": (programs.STOCK | programs.STOCK_WITH_SHARED_DRAWS, {"run_eagerly": True}),
    "static": (MIXED, {"steps_per_execution": 2}),
    "xla": ([*MIXED, "truncated normal", "int32", "float32"], {"jit_compile": True}),
    "xla between collectives": (["dropout", "noise"], {"jit_compile": True, "loss": "dice"}),
    "declared": (MIXED, {"kind": Declared}),
    "declared, after opaque code": ([lambda x, n: n.drop(tf.vectorized_map(tf.sin, x))], {"kind": Declared}),
    "autograph": (["dropout"], {"kind": Converted}),
    "loss": (["dropout"], {"loss": noisy_loss}),
    "mixup": (["dropout", lambda x, n: n.drop(x + keras.random.shuffle(x, seed=n.seeds))], {}),
}


@pytest.fixture
def causes(monkeypatch):
    noted = []
    monkeypatch.setattr(differences, "note", lambda cause, remedy: noted.append(cause))
    return noted


@pytest.mark.full
@pytest.mark.parametrize("name", CASES)
def test_training_equals_one_device(name, causes, caplog):
    branches, options = CASES[name]
    # The last batch leaves one replica empty.
    data = tf.data.Dataset.from_tensor_slices(programs.examples(16)).batch(7, drop_remainder=name == "static")
    make = functools.partial(programs.model_of, branches, **options)
    expected, actual = (
        oracle.train(strategy, make, data, evaluates=False) for strategy in (None, oracle.mirrored(3))
    )
    oracle.assert_same_run(actual, expected)
    assert not causes and "not data-parallel" not in caplog.text


def noise_of(function, strategy):
    keras.backend.clear_session()
    keras.utils.set_random_seed(2)
    with oracle.scope_of(strategy):
        model = keras.Sequential([keras.Input((3, 5)), programs.Noisy(function)])
    return model.predict(np.ones((13, 3, 5)), batch_size=4, verbose=0)


@pytest.mark.full
@pytest.mark.parametrize("name", ["integer seed", "no seed", "time major"])
def test_predictions_equal_one_device(name):
    expected, actual = (noise_of(programs.CUSTOM[name], strategy) for strategy in (None, oracle.mirrored(2)))
    np.testing.assert_array_equal(actual, expected)


def in_a_raw_operation(x, layer):
    key, counter = tf.raw_ops.StatelessRandomGetKeyCounter(seed=layer.seeds.next())
    return tf.raw_ops.StatelessRandomNormalV2(
        shape=tf.shape(x), key=key, counter=counter, alg=1, dtype=x.dtype
    )


def in_two_arrangements(x, layer):
    noise = layer.normal(2 * programs.size(x), 3, 5)
    pairs = tf.reshape(noise, [-1, 2, 3, 5])
    return programs.two_views(x, lambda both: both + noise) + pairs[:, 0]


UNMATCHED = {
    "map": lambda x, n: tf.map_fn(lambda example: example + n.normal(3, 5), x),
    "raw operation": in_a_raw_operation,
    "two arrangements": in_two_arrangements,
}


@pytest.mark.full
@pytest.mark.parametrize("name", UNMATCHED)
def test_draws_that_cannot_be_matched_run_on_the_whole_batch(name, causes, caplog, monkeypatch):
    monkeypatch.setenv(STEP_CHECK, "0")  # The check would move a raw operation to one replica.
    expected, actual = (noise_of(UNMATCHED[name], strategy) for strategy in (None, oracle.mirrored(2)))
    np.testing.assert_array_equal(actual, expected)
    assert not causes and "cannot be matched to examples" in caplog.text


def distorting(kind=keras.Model):
    images = keras.Input((4, 4, 1))
    distorted = keras.layers.RandomElasticTransform(value_range=(-9, 9), seed=1)(images)
    model = kind(images, keras.layers.Dense(1)(keras.layers.Flatten()(distorted)))
    model.compile(keras.optimizers.SGD(0.01), "mse")
    return model


@pytest.mark.full
def test_elastic_distortions_equal_one_device_on_a_partial_batch_or_raise():
    x, y = oracle.regression_data(5, 16)
    data = oracle.batched((x.reshape(-1, 4, 4, 1), y), 3)
    expected, actual = (
        oracle.train(one, distorting, data, evaluates=False) for one in (None, oracle.mirrored(2))
    )
    oracle.assert_same_run(actual, expected)
    if compat.traces_static_batches(actual["model"]):
        with pytest.raises(ValueError, match="`RandomElasticTransform` .* `drop_remainder=True`"):
            oracle.train(oracle.mirrored(2), functools.partial(distorting, Declared), data)


@pytest.mark.full
def test_batches_of_different_shapes_share_no_noise():
    strategy, seen = oracle.mirrored(2), []

    class Recorded(keras.Model):
        def call(self, x):
            noise = keras.random.normal(tf.shape(x))
            tf.numpy_function(lambda numbers: seen.extend(numbers.ravel()), [noise], [])
            return noise

    data = tf.data.Dataset.from_tensor_slices([6, 2]).map(lambda n: (tf.zeros([2, n], "float64"),) * 2)
    with strategy.scope():
        model = Recorded()
        model.compile("sgd", "mse")
    model.evaluate(strategy.distribute_datasets_from_function(lambda _: data), verbose=0)
    assert len(set(seen)) == len(seen) == 16
