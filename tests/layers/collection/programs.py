"""A model with every kind of feature in a collection, and the same with a layer per feature."""

import contextlib
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import initializers, layers, ops

import tfdist_ext
from tests.layers.embeddings import programs
from tests.parameter_server.in_process import models
from tests.synchronous.mirrored import oracle
from tfdist_ext import events
from tfdist_ext._src.sharding import repeats
from tfdist_ext._src.sharding.dynamic import shards
from tfdist_ext.layers import (
    DynamicEmbedding,
    EmbeddingCollection,
    FeatureConfig,
    ShardedEmbedding,
    TableConfig,
)

OPTIMIZERS = {**programs.OPTIMIZERS, "row_wise": lambda: tfdist_ext.optimizers.RowWiseAdagrad(0.1)}
FEATURES = {
    "item": FeatureConfig("items"),
    "user": FeatureConfig("users"),
    "tags": FeatureConfig("tags", combiner="mean"),
    "history": FeatureConfig("items", combiner="mean", mask_zero=True),
    "words": FeatureConfig("words", mask_zero=True),
    "shop": FeatureConfig("shops"),
    "country": FeatureConfig("countries"),
}


def tables(evicts=True):
    """Without `evicts`, the raw tables act like `DynamicEmbedding`s, although their keys differ."""

    def raw(rows, seed):
        initializer = initializers.RandomNormal(seed=seed) if evicts else initializers.Constant(0.1)
        return TableConfig(rows, 4, initializer=initializer, raw_ids=True, min_count=2)

    return {
        "items": TableConfig(300, 4, initializer=initializers.GlorotUniform(1)),
        "tags": TableConfig(9, 4, initializer=initializers.RandomNormal(seed=2)),
        "shops": TableConfig(1, 3, initializer="ones"),
        "countries": TableConfig(5, 4, initializer=initializers.RandomNormal(seed=3), trainable=False),
        "users": raw(6200, 4),
        "words": raw(11 if evicts else 99, 5),
    }


def dataset(size=25):
    """Returns batches of 8, 8, 8 and 1, with repeated and negative IDs and empty lists."""
    random = np.random.default_rng(0)
    lengths = random.integers(4, size=size)
    features = {
        "item": random.choice([0, 1, 40, 70, 130, 299, -2], size),
        "user": random.choice([0, 1, -5, 2**40, 2**62, 77, 78, 79], size),
        "tags": tf.RaggedTensor.from_row_lengths(random.integers(9, size=lengths.sum()), lengths),
        "history": random.choice([0, 0, 1, 40, 298], (size, 3)).astype("int32"),
        "words": tf.constant(random.choice(["", *"abcdefghijklm"], (size, 2))),
        "shop": np.zeros((size, 1), "int64"),
        "country": random.integers(5, size=size),
        "weights": tf.RaggedTensor.from_row_lengths(random.random(lengths.sum()), lengths),
    }
    return oracle.batched((features, random.normal(size=(size, 1))), 8)


class LayerPerFeature(keras.Layer):
    def __init__(self, tables, features, concatenate, **options):
        super().__init__()
        self.tables = {}
        for name, t in tables.items():
            kind, own = (
                (DynamicEmbedding, {"min_count": t.min_count}) if t.raw_ids else (ShardedEmbedding, {})
            )
            own |= {
                "embeddings_initializer": t.initializer,
                "trainable": t.trainable,
                "shard_over_workers": True,
            }
            self.tables[name] = kind(t.input_dim, t.output_dim, **own, **options)

    def call(self, x, weights):
        found = []
        for name, feature in FEATURES.items():
            layer = self.tables[feature.table]
            layer.combiner, layer.mask_zero = feature.combiner, feature.mask_zero
            found.append(layer(x[name][:, None] if len(x[name].shape) == 1 else x[name], weights.get(name)))
        return ops.concatenate(found, 1)


class Ranker(keras.Model):
    """Learns the weights of one feature."""

    def __init__(self, kind=EmbeddingCollection, evicts=True, **options):
        super().__init__()
        self.features = kind(tables(evicts), FEATURES, concatenate=True, **options)
        self.recency = self.add_weight((3,), "ones", name="recency")
        self.hidden = layers.Dense(4, "tanh", kernel_initializer=initializers.GlorotUniform(1))
        self.dropout = layers.Dropout(0.2, seed=1)
        self.head = layers.Dense(1, kernel_initializer=initializers.GlorotUniform(2))

    def call(self, x):
        recency = ops.cast(x["history"] >= 0, self.compute_dtype) * self.recency
        found = self.features(x, {"tags": x["weights"], "history": recency})
        return self.head(self.dropout(self.hidden(found)))


class InBatchNegatives(Ranker):
    compute_loss = programs.InBatchNegatives.compute_loss


class TwoUpdates(Ranker):
    train_step = programs.TwoUpdates.train_step


MODELS = {kind.__name__: kind for kind in (Ranker, InBatchNegatives, TwoUpdates)}


@contextlib.contextmanager
def always_compiled():
    with mock.patch.object(repeats, "MIN_COMPILED_IDS", 0), mock.patch.object(shards, "MIN_COMPILED_ROWS", 0):
        yield


@contextlib.contextmanager
def serial_reasons():
    """Yields a list that receives the reason of each step that one replica computes alone."""
    reasons = []
    listener = events.subscribe(
        lambda event, fields: (
            event == "step_planned" and fields["reason"] and reasons.append(fields["reason"])
        )
    )
    try:
        yield reasons
    finally:
        events.unsubscribe(listener)


def run(strategy, model="Ranker", optimizer="adagrad", compiling=None, **options):
    """Returns the results of `fit`, `evaluate` and `predict`."""

    def build():
        built = MODELS[model](lazy=optimizer == "lazy", **options)
        built.compile(OPTIMIZERS[optimizer](), "mse", **compiling or {})
        return built

    with always_compiled(), serial_reasons() as reasons:
        result = oracle.train(strategy, build, dataset(), epochs=3, evaluates=False)
        result["weights"].append(result.pop("model").predict(dataset(), verbose=0))
    return {**result, "serial": reasons}


def on_workers(all_reduce=None, has_kernels=(True, True, True), **options):
    keras.config.set_floatx("float64")
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(all_reduce=all_reduce)
    with mock.patch.dict(
        "os.environ", TFDIST_EXT_KERNELS=str(has_kernels[strategy.cluster_resolver.task_id])
    ):
        return run(strategy, **options)


def on_servers(cluster, **options):
    models.in_double_precision()
    halves = dataset().unbatch().ragged_batch(4).apply(tf.data.experimental.assert_cardinality(7))
    with mock.patch.dict(globals(), dataset=lambda: halves):
        return run(models.strategy(cluster, "synchronous"), **options)


def rejects_another_order_of_features():
    """A set of names has another order in each process."""
    with (strategy := tfdist_ext.MultiWorkerMirroredStrategy()).scope():
        names = ["ab", "ba"][strategy.cluster_resolver.task_id]
        layer = EmbeddingCollection(dict.fromkeys(names, TableConfig(9, 2)), concatenate=True, name="c")
        model = keras.Sequential([keras.Input((2,), dtype="int64"), layer])
        model.compile("sgd", "mse")
    with pytest.raises(tfdist_ext.errors.ConfigurationMismatchError, match="`features` of layer `c`"):
        model.fit(np.zeros((4, 2), int), np.ones((4, 4)), verbose=0)


def rejects_an_invalid_id(strategy=None):
    """Only the last example has an invalid ID, which is a row of the next table."""
    with (strategy or tfdist_ext.MultiWorkerMirroredStrategy()).scope():
        layer = EmbeddingCollection(
            {"a": TableConfig(70, 2), "b": TableConfig(300, 2)}, concatenate=True, name="c"
        )
        model = keras.Sequential([keras.Input((2,), dtype="int64"), layer])
        model.compile("sgd", "mse")
    before = model.get_weights()
    with pytest.raises(Exception, match=r"table `a` of `c` with 70 rows.*Received ID: 70"):
        model.fit(np.array([[0, 299], [1, 0], [69, 0], [70, 0]]), np.ones((4, 4)), shuffle=False, verbose=0)
    np.testing.assert_array_equal(model.get_weights(), before)
