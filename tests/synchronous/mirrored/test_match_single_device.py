"""By default, batch normalization and repeated IDs give the single-device result."""

from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers

import tfdist_ext
from tests.support.tiers import short
from tests.synchronous.mirrored import normalized, oracle
from tfdist_ext._src.step.keras import differences, fused_updates

pytestmark = pytest.mark.usefixtures("float64")


def matching(count=2):
    return tfdist_ext.MirroredStrategy(oracle.devices(count))


@pytest.fixture
def noted():
    with mock.patch.object(differences, "note") as note:
        yield lambda: " ".join(call.args[0] for call in note.call_args_list)


@pytest.mark.parametrize("name", short(["gradient penalty", "positions"], normalized.MODELS))
def test_fit(name, noted, caplog):
    one, several = (normalized.train(strategy, name) for strategy in (None, matching()))
    oracle.assert_same_run(several, one, 1e-9)
    assert ("is not data-parallel" in caplog.text) == (name in normalized.ON_WHOLE_BATCH), caplog.text
    assert "not checked" not in caplog.text and not noted()


@pytest.mark.full
def test_prediction_in_training_mode():
    one, several = (normalized.train(strategy, "always training")["model"] for strategy in (None, matching()))
    np.testing.assert_allclose(*(m.predict(normalized.data(), verbose=0) for m in (several, one)), atol=1e-9)


@pytest.mark.full
def test_one_exchange_per_pass_and_a_stable_variance():
    keras.config.set_floatx("float32")
    x, strategy = np.random.default_rng(0).normal(1e4, 1, (9, 2)).astype("float32"), matching()
    with strategy.scope():
        layer = layers.BatchNormalization(momentum=0.0)
        model = keras.Sequential([keras.Input((2,)), layers.Dense(2, kernel_initializer="identity"), layer])
        model.compile("sgd", "mse")
    config, extended = model.get_config(), strategy.extended
    with mock.patch.object(extended, "batch_reduce_to", wraps=extended.batch_reduce_to) as reduce:
        model.train_on_batch(x, x)
    assert reduce.call_count == 2 and model.get_config() == config
    np.testing.assert_allclose(layer.moving_variance.numpy(), x.astype("float64").var(0), rtol=2e-3)


@pytest.mark.full
@pytest.mark.parametrize("policy", ["mixed_float16", "mixed_bfloat16"])
def test_mixed_precision(policy):
    keras.config.set_floatx("float32")
    x = np.arange(1024, 1024 + 8 * 100, 8, "float32")[:, None]  # Exact in 16 bits, unlike their squares.
    with matching().scope():
        model = keras.Sequential([keras.Input((1,)), layers.BatchNormalization(momentum=0.0, dtype=policy)])
        model.compile("sgd", "mae")
    model.train_on_batch(x, x)
    np.testing.assert_allclose(model.layers[0].moving_variance.numpy(), x.var(), rtol=1e-5)


@pytest.mark.parametrize("name", short([], ["plain", "positions", "repeated IDs"]))
@pytest.mark.parametrize("is_traced", [True, False])
def test_custom_loop(is_traced, name):
    def weights_under(strategy):
        keras.utils.set_random_seed(0)
        with strategy.scope():
            model = normalized.MODELS[name]()
            model.optimizer.build(model.trainable_variables)

        def step(x, y):
            with tf.GradientTape() as tape:
                loss = keras.losses.MeanSquaredError()(y, model(x, training=True))
            model.optimizer.apply(tape.gradient(loss, model.trainable_variables))

        function = tf.function(step) if is_traced else step
        for batch in strategy.experimental_distribute_dataset(normalized.data()):
            strategy.run(function, batch)
        return np.concatenate(model.get_weights(), None)

    np.testing.assert_allclose(
        weights_under(matching()), weights_under(tf.distribute.get_strategy()), atol=1e-9
    )


@pytest.mark.full
def test_not_matching_reports_local_statistics(noted, caplog):
    strategy = oracle.mirrored(2, match_single_device=False)
    normalized.train(strategy, "plain")["model"].fit(normalized.data(), verbose=0)
    assert not strategy.match_single_device and "BatchNormalization" in noted()
    assert caplog.text.count("examples per replica") == 1


@pytest.mark.parametrize("name", short([], ["repeated IDs", "repeated IDs with SGD", "frozen", "subclass"]))
def test_not_matching_reports_only_what_differs(name, noted):
    one, several = (
        normalized.train(strategy, name) for strategy in (None, oracle.mirrored(2, match_single_device=False))
    )
    assert (oracle.largest_difference(one, several) > 1e-9) == bool(noted()) == (name == "repeated IDs")


@pytest.mark.full
def test_a_replica_whose_input_of_variable_length_has_ended():
    def build():
        hidden = [layers.Conv1D(2, 3), layers.BatchNormalization(), layers.GlobalAveragePooling1D()]
        model = keras.Sequential([keras.Input((None, 2)), *hidden, layers.Dense(1)])
        model.compile("sgd", "mse")
        return model

    strategy, specs = (
        matching(),
        (tf.TensorSpec([None, None, 2], "float64"), tf.TensorSpec([None, 1], "float64")),
    )
    batch = next(normalized.data().as_numpy_iterator())
    data = tf.data.Dataset.from_generator(lambda: [batch], output_signature=specs)
    several = oracle.train(strategy, build, strategy.distribute_datasets_from_function(lambda _: data))
    oracle.assert_same_run(several, oracle.train(None, build, data))


@pytest.mark.full
@pytest.mark.parametrize("optimizer", ["adam", "adamw"])
def test_the_fused_update_of_a_large_table_keeps_repeated_ids_apart(optimizer):
    def build():
        model = keras.Sequential(
            [keras.Input((3,), dtype="int64"), layers.Embedding(2**16, 4), layers.Flatten()]
        )
        model.add(layers.Dense(1))
        model.compile(optimizer, "mse")
        return model

    ids = np.random.default_rng(0).integers(4, size=(9, 3))
    data = oracle.batched((ids, ids.sum(1, keepdims=True).astype("float64")), 4)
    with mock.patch.object(
        fused_updates, "_adam_of_occurrences", wraps=fused_updates._adam_of_occurrences
    ) as fused:
        several = oracle.train(matching(), build, data)
    assert fused.called
    oracle.assert_same_run(several, oracle.train(None, build, data), 1e-9)


class DoublesIfStatic(layers.Layer):
    def call(self, x):
        return x if x.shape[0] is None else 2 * x


class InBranch(layers.Layer):
    def __init__(self, layer):
        super().__init__()
        self.layer = layer

    def build(self, shape):
        self.layer.build(shape)

    def call(self, x, training=None):
        is_valid = tf.reduce_all(tf.math.is_finite(self.layer.weights[0]))
        return tf.cond(is_valid, lambda: self.layer(x), lambda: 2 * self.layer(x))


@pytest.mark.full
def test_a_partial_batch_takes_the_branch_that_it_takes_on_one_device():
    def build():
        model = keras.Sequential([keras.Input((3,)), layers.Dense(2), DoublesIfStatic(), layers.Dense(1)])
        model.compile("sgd", "mse")
        return model

    data = oracle.batched(oracle.regression_data(20), 8)
    one, several = (oracle.train(strategy, build, data) for strategy in (None, matching()))
    oracle.assert_same_run(several, one)
    np.testing.assert_allclose(*(run["model"].predict(data, verbose=0) for run in (several, one)), atol=1e-9)


def table_model(layer, **options):
    model = keras.Sequential([keras.Input((2,), dtype="int32"), layer, layers.Flatten(), layers.Dense(1)])
    model.compile("adagrad", "mse", **options)
    return model


@pytest.mark.full
def test_a_table_in_a_branch():
    data = oracle.batched((np.arange(18).reshape(9, 2) % 5, np.ones((9, 1))), 4)
    runs = [
        oracle.train(s, lambda: table_model(InBranch(layers.Embedding(5, 2))), data)
        for s in (None, matching())
    ]
    oracle.assert_same_run(*runs)


@pytest.mark.full
def test_xla_treats_an_invalid_id_on_one_replica_as_without_a_strategy():
    data = oracle.batched((np.array([[1, 7], [2, 3]]), np.ones((2, 1))), 2)
    runs = [
        oracle.train(strategy, lambda: table_model(layers.Embedding(5, 2), jit_compile=True), data)
        for strategy in (None, matching(1))
    ]
    oracle.assert_same_run(*runs)


@pytest.mark.full
@pytest.mark.parametrize("jit_compile", [False, True])
def test_a_table_for_several_workers_sums_repeated_ids_without_a_strategy_too(jit_compile, noted):
    def build():
        return table_model(
            tfdist_ext.layers.ShardedEmbedding(5, 2, shard_over_workers=True), jit_compile=jit_compile
        )

    data = oracle.batched((np.arange(18).reshape(9, 2) % 3, np.ones((9, 1))), 4)
    oracle.assert_same_run(*(oracle.train(strategy, build, data) for strategy in (None, matching())))
    assert not noted()


@pytest.mark.full
def test_a_custom_loop_rejects_batch_normalization_in_a_nested_function():
    strategy = matching()
    with strategy.scope():
        layer = layers.BatchNormalization()
        layer.build((None, 3))
    normalize = tf.function(lambda x: layer(x, training=True))
    batch = next(
        iter(strategy.experimental_distribute_dataset(oracle.batched(oracle.regression_data()[0], 8)))
    )
    with pytest.raises(ValueError, match="would use the statistics of each replica"):
        tf.function(lambda x: strategy.run(lambda x: 2 * normalize(x), (x,)))(batch)
