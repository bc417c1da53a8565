"""Workers that adapt layers to the same examples in different orders get the leader's state."""

import contextlib
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.synchronous.multi_worker.agreement import assert_identical, linear_model, make_strategy
from tfdist_ext import errors

pytestmark = pytest.mark.processes
VALUES = np.random.default_rng(0).normal(5, 3, size=(600, 3)).astype("float32")
WORDS = np.array([f"w{index % 7} w{index % 11}" for index in range(600)])


def adapted_state(order):
    """Adapts each kind of layer to the examples in an order."""
    values, words = VALUES[order], WORDS[order]

    def dataset(examples):
        return tf.data.Dataset.from_tensor_slices(examples).batch(32)

    inputs = {
        "array": values,
        "dataset": dataset((values, words)),
        "unbatched": tf.data.Dataset.from_tensor_slices(values),
        "generator": (batch for batch in np.split(values, 20)),
    }
    state = {}
    for name, data in inputs.items():
        layer = keras.layers.Normalization()
        layer.adapt(data)
        state[name] = [*layer.get_weights(), next(iter(dataset(VALUES).map(layer))).numpy()]
    buckets = keras.layers.Discretization(num_bins=5)
    buckets.adapt(dataset(values))
    text = keras.layers.TextVectorization(output_mode="tf_idf")
    text.adapt(dataset(words))
    lookup = keras.layers.StringLookup(max_tokens=20)
    lookup.adapt(dataset(words))
    features = keras.utils.FeatureSpace(
        {"a": "float_normalized", "b": "float_discretized", "c": "string_categorical"}
    )
    features.adapt(dataset({"a": values[:, 0], "b": values[:, 1], "c": words}))
    state["buckets"], state["text"] = buckets.bin_boundaries, text(WORDS).numpy()
    state["lookup"] = lookup(WORDS).numpy()
    state["features"] = features({"a": VALUES[:, :1], "b": VALUES[:, 1:2], "c": WORDS[:, None]}).numpy()
    return state


def order_of(rank):
    return np.random.default_rng(rank).permutation(len(VALUES))


def adapt_in_own_order(in_scope):
    strategy = make_strategy()
    with strategy.scope() if in_scope else contextlib.nullcontext():
        state = adapted_state(order_of(strategy.extended.worker_index))
    strategy.process_group.barrier("adapted")
    return state


@pytest.mark.full
@pytest.mark.parametrize("in_scope", [True, False])
def test_all_workers_get_the_state_that_keras_computes_in_the_order_of_the_leader(worker_pool, in_scope):
    results = worker_pool.run(adapt_in_own_order, in_scope=in_scope, timeout_seconds=600)
    expected = adapted_state(order_of(0))
    assert_identical([expected, *results])
    assert adapted_state(order_of(1))["buckets"] != expected["buckets"]


def fit_on_normalized(strategy, values):
    data = tf.data.Dataset.from_tensor_slices(values).shuffle(len(values)).batch(100)
    layer = keras.layers.Normalization()
    layer.adapt(data)
    data = tf.data.Dataset.from_tensor_slices(VALUES).batch(300).map(lambda x: (layer(x)[:, :1], x[:, :1]))
    model = linear_model(strategy, lambda: keras.optimizers.SGD(0.5))
    model.fit(data.cache(), verbose=0, shuffle=False)
    return model.get_weights()


def adapt_alone_and_to_different_data():
    strategy = make_strategy()
    rank = strategy.extended.worker_index
    for lone in (0, 1):
        if rank == lone:
            layer = keras.layers.Normalization(axis=None)
            layer.adapt(np.float32([0, 2 + 2 * lone]))
            mean = float(layer.adapt_mean.numpy())
        strategy.process_group.barrier("adapted")
    weights = fit_on_normalized(strategy, VALUES)
    with pytest.raises(errors.ConfigurationMismatchError, match="set_random_seed.*tfdist-ext train"):
        fit_on_normalized(strategy, VALUES[rank:])
    return mean, weights


def test_a_worker_can_adapt_alone_and_different_data_stays_an_error(worker_pool):
    means, weights = zip(
        *worker_pool.run(adapt_alone_and_to_different_data, timeout_seconds=200), strict=True
    )
    assert means == (1.0, 2.0)
    assert_identical(weights)


def adapt_under_another_strategy():
    group = make_strategy().process_group
    with (
        tfdist_ext.MirroredStrategy(["CPU:0"]).scope(),
        mock.patch.object(type(group), "take_notice", side_effect=AssertionError("Waited for the leader.")),
    ):
        layer = keras.layers.Normalization(axis=None)
        layer.adapt(np.float32([0, 2 + 2 * group.rank]))
    return float(layer.adapt_mean.numpy())


def test_a_worker_does_not_wait_for_the_leader_in_the_scope_of_another_strategy(worker_pool):
    assert worker_pool.run(adapt_under_another_strategy, timeout_seconds=200) == [1.0, 2.0]


def fit_elastic():
    return fit_on_normalized(make_strategy(elastic=tfdist_ext.Elastic(min_workers=2)), VALUES)


@pytest.mark.full
def test_elastic_workers_adapt_to_an_unseeded_shuffle(worker_pool):
    assert_identical(worker_pool.run(fit_elastic, fresh=True, timeout_seconds=600))
