"""Workers whose models differ either continue with the chief's weights or raise the same error."""

import os

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.synchronous.multi_worker.agreement import (
    assert_identical,
    facts_of,
    linear_model,
    logged,
    make_strategy,
    pairs,
)
from tfdist_ext import errors
from tfdist_ext._src.step.inputs import fingerprints

pytestmark = pytest.mark.processes


def set_weight(model, value):
    model.set_weights([np.full((1, 1), value)])


def assign_on_chief_before_each_loop():
    strategy = make_strategy()
    model = linear_model(strategy, lambda: keras.optimizers.SGD(0.25))
    data, ones = pairs([4] * 4, 4), np.ones((4, 1), "float32")

    def assign(value):
        if strategy.extended.worker_index == 0:
            set_weight(model, value)

    with logged() as lines:
        assign(7)
        results = [model.predict_on_batch(ones).ravel().tolist()]
        assign(5)
        results.append(model.predict(ones, verbose=0).ravel().tolist())
        assign(1)
        results.append(model.evaluate(data, verbose=0))
        model.fit(
            data, verbose=0, callbacks=[keras.callbacks.LambdaCallback(on_train_begin=lambda _: assign(2))]
        )
    return [*results, model.get_weights()[0].item()], [line for line in lines if "broadcast" in line]


def test_weights_of_the_chief_are_broadcast_and_logged(worker_pool):
    for results, lines in worker_pool.run(assign_on_chief_before_each_loop):
        # The loss is (4 - 1) ** 2, and a step goes half of the way from 2 to 4.
        assert results == [[7.0] * 4, [5.0] * 4, 9.0, 3.0]
        assert len(lines) == 4 and all("kernel" in line and "worker:0" in line for line in lines)


def load_on_chief(path):
    def build():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Normalization(), keras.layers.Dense(1)])
        model.compile(keras.optimizers.Adam(0.1), "mse")
        model.optimizer.build(model.trainable_variables)
        return model

    strategy, data, expected = make_strategy(), pairs([1, 2, 3, 4], 4), None
    with strategy.scope():
        model = build()
    if strategy.extended.worker_index == 0:
        single = build()
        single.layers[0].adapt(np.array([[2.0], [6.0]]))
        single.fit(data, verbose=0)
        single.save_weights(path)
        single.fit(data, verbose=0)
        expected = single.get_weights()
        model.load_weights(path)
    model.fit(data, verbose=0)
    return model.get_weights(), expected


@pytest.mark.full
def test_loading_on_the_chief_includes_optimizer_state_and_normalization(worker_pool, tmp_path):
    (first, expected), (second, _) = worker_pool.run(load_on_chief, path=str(tmp_path / "old.weights.h5"))
    assert_identical([first, second])
    for actual, reference in zip(first, expected, strict=True):
        np.testing.assert_allclose(actual, reference, atol=1e-6)  # A few float32 roundings near 1.


def broadcast_large_table():
    strategy, rows = make_strategy(), fingerprints.CHUNK_BYTES // 4 + 5
    with strategy.scope():
        table = keras.layers.Embedding(rows, 1, embeddings_initializer="zeros")
        model = keras.Sequential([keras.Input((), dtype="int32"), table])
    if strategy.extended.worker_index == 0:
        table.set_weights([np.eye(rows, 1, k=1 - rows, dtype="float32")])
    return model.predict(np.full(4, rows - 1), verbose=0).ravel().tolist()


@pytest.mark.full
def test_the_last_element_of_a_large_table_reaches_every_replica(worker_pool):
    assert worker_pool.run(broadcast_large_table, devices=2) == [[1.0] * 4] * 2


class Scale(keras.Layer):
    """Has no `get_config`, and state that differs between workers without affecting results."""

    def __init__(self, factor=1.0, rank=0, log_dir=""):
        super().__init__()
        self.multiplier, self.rank, self.log_dir = factor, rank, log_dir
        self.num_calls, self.last_input = 0, None

    def compute_output_shape(self, input_shape):
        return input_shape[0], 1

    def call(self, inputs):
        self.num_calls += 1
        self.last_input = inputs
        return inputs * self.multiplier


def fit_with_difference(kind):
    strategy = make_strategy()
    rank = strategy.extended.worker_index

    def differs(name):
        return rank * (kind == name)

    with strategy.scope():
        inputs = keras.Input((1,))
        normalization = keras.layers.Normalization(name="scaler")
        normalization.adapt(np.array([[0.0], [2.0 + differs("adapted")]]))
        vocabulary = [2, 1] if differs("vocabulary") else [1, 2]
        lookup = keras.layers.IntegerLookup(vocabulary=vocabulary, name="ids")
        hidden = normalization(inputs) + keras.ops.cast(lookup(keras.ops.cast(inputs, "int64")), "float32")
        hidden = hidden * (1.0 + differs("constant"))
        scale = Scale(1.0 + differs("custom layer"))
        scale.table = tf.lookup.experimental.MutableHashTable(tf.int64, tf.int64, 0)
        scale.buckets = keras.layers.Discretization(num_bins=2, name="buckets")
        scale.buckets.adapt(np.arange(8.0) + differs("boundaries"))
        dense = keras.layers.Dense(
            1, name="head", kernel_regularizer=keras.regularizers.L2(differs("penalty"))
        )
        model = keras.Model(inputs, dense(scale(hidden)))
        rate = keras.optimizers.schedules.CosineDecay(0.1, 10 + rank) if kind == "schedule" else 0.1
        optimizer = keras.optimizers.SGD(rate, momentum=0.9 if differs("momentum") else 0.5, name="SGD")
        model.compile(optimizer, keras.losses.Huber(1.0 + differs("loss")))
    if differs("weights"):
        dense.bias.assign([3.0])

    def begin_epoch(epoch, logs):
        if kind == "rate callback" and rank == 0:
            optimizer.learning_rate = 0.5
        if differs("mutable table"):
            scale.table.insert(np.int64([1]), np.int64([1]))

    data = pairs([4, 4], 2)
    try:
        callbacks = [keras.callbacks.LambdaCallback(on_epoch_begin=begin_epoch)]
        model.fit(data, validation_data=data, verbose=0, callbacks=callbacks)
    except errors.ConfigurationMismatchError as error:
        return facts_of(error)
    return None


@pytest.mark.ci_cases("adapted-`mean` of layer `scaler`")
@pytest.mark.parametrize(
    ("kind", "words"),
    [
        ("adapted", "`mean` of layer `scaler`"),
        ("vocabulary", "`lookup_table` of layer `ids`"),
        ("momentum", "`momentum` of optimizer `SGD` is 0.5 on worker:0 and 0.9 on worker:1"),
        ("boundaries", "`bin_boundaries` of layer `buckets`"),
        ("custom layer", "`multiplier` of layer"),
        ("weights", "variable `head/bias`"),
        ("rate callback", "at the end of an epoch: variable `SGD/learning_rate`"),
        pytest.param("mutable table", "at the end of an epoch: `table` of layer", marks=pytest.mark.full),
        pytest.param("penalty", "`l2` of `kernel_regularizer` of layer `head`", marks=pytest.mark.full),
        pytest.param("constant", "`operations` of layer", marks=pytest.mark.full),
        pytest.param("schedule", "`decay_steps` of `learning_rate`", marks=pytest.mark.full),
        pytest.param("loss", "delta", marks=pytest.mark.full),
    ],
)
def test_other_differences_name_the_object_and_the_worker(worker_pool, kind, words):
    first, second = worker_pool.run(fit_with_difference, kind=kind)
    assert first == second
    assert words in first["message"] and "worker:1" in first["message"]
    assert first["tasks"] == ("worker:0", "worker:1")


def fit_with_harmless_differences():
    strategy = make_strategy()
    rank = strategy.extended.worker_index
    keras.utils.set_random_seed(rank)
    for _ in range(rank):
        keras.layers.Dense(1)  # Shifts the generated names.
    with strategy.scope():
        scale, marked = (
            Scale(rank=rank, log_dir=f"logs/{os.getpid()}"),
            keras.layers.ReLU(max_value=1e6 + rank),
        )
        shard = scale.add_weight(shape=(), initializer="zeros", trainable=False)
        scale.table = tf.lookup.experimental.MutableHashTable(tf.int64, tf.int64, 0)
        scale.cache = tf.lookup.experimental.MutableHashTable(tf.int64, tf.int64, 0)
        scale.unadapted = keras.layers.StringLookup()
        layers = [scale, marked, keras.layers.Dropout(0.5, seed=rank), keras.layers.Dense(1)]
        model = keras.Sequential([keras.Input((1,)), *layers])
        model.compile("adam", "mse", metrics=["mae"], run_eagerly=True)
    strategy.mark_per_worker(shard, marked)
    shard.assign(float(rank))
    keys = np.random.permutation(100)
    scale.table.insert(keys, keys)
    scale.cache.insert(keys[:3], keys[:3])
    if rank == 0:
        model(np.zeros((3, 1)), training=True)
    with logged() as lines:
        model.fit(np.arange(4.0)[:, None], np.ones((4, 1)), epochs=2, shuffle=False, verbose=0)
    return float(shard.numpy()), [line for line in lines if "broadcast" in line]


@pytest.mark.full
def test_per_worker_state_is_neither_reported_nor_overwritten(worker_pool):
    assert worker_pool.run(fit_with_harmless_differences) == [(0.0, []), (1.0, [])]


def fit_with_rounding_error():
    strategy = make_strategy()
    model = linear_model(strategy, lambda: keras.optimizers.SGD(0.25))
    rounded = 2 + strategy.extended.worker_index * np.spacing(np.float32(2))
    callback = keras.callbacks.LambdaCallback(on_test_end=lambda _: set_weight(model, rounded))
    with logged() as lines:
        model.fit(pairs([4, 4], 2), validation_data=pairs([4, 4], 2), verbose=0, callbacks=[callback])
    return model.get_weights()[0].item(), sum("Rounding errors" in line for line in lines)


@pytest.mark.full
def test_rounding_differences_are_removed_and_logged(worker_pool):
    assert worker_pool.run(fit_with_rounding_error) == [(2.0, 1)] * 2
