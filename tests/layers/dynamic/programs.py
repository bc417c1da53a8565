"""A model whose dynamic tables fill up and evict, and its runs under each strategy."""

import contextlib
from unittest import mock

import keras
import numpy as np
import tensorflow as tf
from keras import layers, ops, optimizers

import tfdist_ext
from tests.layers.embeddings import programs as fixed
from tests.parameter_server.in_process import models
from tests.synchronous.mirrored import oracle
from tfdist_ext import events
from tfdist_ext._src.layers import dynamic_embedding
from tfdist_ext._src.sharding import stacked_update
from tfdist_ext._src.sharding.dynamic import shards
from tfdist_ext._src.sharding.storage import by_keys
from tfdist_ext.layers import DynamicEmbedding, ShardedEmbedding

OPTIMIZERS = {
    **fixed.OPTIMIZERS,
    "multi": lambda: optimizers.MultiOptimizer(
        optimizers.OptimizerMap(optimizers.Adam(0.01), {".*embeddings": optimizers.Adagrad(0.1)})
    ),
}


def small_partitions(rows=8):
    return mock.patch.object(dynamic_embedding, "_PARTITION_ROWS", rows)


@contextlib.contextmanager
def small_groups(size):
    """Divides stacks into groups, as if they had many tables, and checks that one was divided."""
    groups, counts = shards._groups, []

    def counted(own):
        counts.append(len(found := groups(own)))
        return found

    with mock.patch.multiple(shards, _GROUP_SIZE=size, _groups=counted):
        yield
    assert max(counts) > 1


@contextlib.contextmanager
def without_stacks():
    """Updates each table by itself. Without a strategy, each is also looked up by itself."""

    def alone(keys):
        return [[position] for position, _ in enumerate(keys)]

    with (
        mock.patch.object(by_keys, "grouped", alone),
        mock.patch.object(stacked_update, "_can_stack", return_value=False),
    ):
        yield


def examples(size=41, seed=0):
    """Returns examples whose IDs drift."""
    random = np.random.default_rng(seed)
    lengths = random.integers(4, size=size)
    ids = (random.zipf(1.3, (size, 3)) % 30 + np.arange(size)[:, None]) * 2**57 - 2**62
    words = np.char.mod("w%d", random.integers(30, size=lengths.sum()))
    features = {
        "ids": ids,
        "words": tf.RaggedTensor.from_row_lengths(words, lengths),
        "weights": tf.RaggedTensor.from_row_lengths(random.random(lengths.sum()), lengths),
    }
    return features, random.normal(size=(size, 1))


def dataset(batch_size=8, seed=0):
    return oracle.batched(examples(seed=seed), batch_size)


class Ranker(keras.Model):
    """Has a shared table, one that counts, one that is full, a frozen one, a pooled one and a fixed one."""

    def __init__(self, scale=1, **options):
        super().__init__(name="ranker")
        self.items = DynamicEmbedding(24 * scale, 4, name="items", **options)
        self.counted = DynamicEmbedding(
            7 * scale, 4, min_count=2, eviction="frequency", name="counted", **options
        )
        self.full = DynamicEmbedding(5 * scale, 2, eviction=None, name="full", **options)
        self.frozen = DynamicEmbedding(9, 1, trainable=False, name="frozen", **options)
        self.words = DynamicEmbedding(17 * scale, 3, combiner="mean", name="words", **options)
        self.fixed = ShardedEmbedding(7, 4, name="fixed", **options)
        self.top = keras.Sequential(
            [layers.Dense(4, "tanh", name="a"), layers.Dense(1, name="b")], name="top"
        )

    def features(self, x):
        ids = x["ids"]
        return [
            self.items(ids[:, 0]) * self.items(ids[:, 1]) * 20,
            self.counted(ids[:, 2] // 2**58),
            self.full(ids[:, 1]),
            self.frozen(ids[:, 1]),
            self.words(x["words"], x["weights"]),
            self.fixed(ids[:, 0] % 7),
        ]

    def call(self, x, training=None):
        return self.top(ops.concatenate(self.features(x), 1))


class Chained(Ranker):
    def features(self, x):
        first = super().features(x)
        return [*first, self.items(ops.argmax(first[0], 1))]


class Mixed(Ranker):
    """Alternates between sharded and replicated tables, whose IDs also depend on each other's rows."""

    def __init__(self, **options):
        super().__init__(**options)
        self.replicated = DynamicEmbedding(
            11, 4, name="replicated", **options | {"shard_over_workers": False}
        )

    def features(self, x):
        ids = x["ids"]
        early = [self.items(ids[:, 2]), self.replicated(ids[:, 0]), *super().features(x)]
        chained = [self.replicated(ops.argmax(early[0], 1)), self.items(ops.argmax(early[1], 1))]
        return [*early, *chained, self.replicated(ids[:, 1]), self.fixed(ids[:, 1] % 7)]


class Stacks(Ranker):
    """Has stacks whose tables differ in capacity, partition size, seed and use."""

    def __init__(self, **options):
        super().__init__(**options)
        counting = {"min_count": 2, "eviction": "frequency"}
        self.more = [
            *(DynamicEmbedding(capacity, 4, name=f"age{capacity}", **options) for capacity in (3, 13, 40)),
            DynamicEmbedding(19, 4, name="counting", **counting, **options),
            DynamicEmbedding(18, 2, eviction=None, name="filling", **options),
            DynamicEmbedding(6, 4, trainable=False, name="untrained", **options),
        ]
        self.more_fixed = [ShardedEmbedding(rows, 4, name=f"rows{rows}", **options) for rows in (1, 300, 3)]

    def features(self, x):
        ids = x["ids"]
        # The tables are used in another order than that of their creation.
        return [
            *(
                table(ids[:, i % 3] // 2**57 % table.input_dim - i % 2)
                for i, table in enumerate(self.more_fixed[::-1])
            ),
            *(table(ids[:, i % 3]) for i, table in enumerate(self.more[::-1])),
            *super().features(x),
            ops.sum(self.more[1](ids), 1),
            ops.sum(self.more_fixed[1](ids % 7), 1),
        ]


class InBatchNegatives(Ranker):
    compute_loss = fixed.InBatchNegatives.compute_loss


class CustomStep(Ranker):
    num_updates = 1

    def train_step(self, data):
        for _ in range(self.num_updates):
            with tf.GradientTape() as tape:
                loss = ops.mean((self(data[0], training=True) - data[1]) ** 2)
            self.optimizer.apply(tape.gradient(loss, self.trainable_variables), self.trainable_variables)
        return {"last": loss}


class TwoUpdates(CustomStep):
    num_updates = 2


MODELS = {
    kind.__name__: kind for kind in (Ranker, Stacks, Mixed, Chained, InBatchNegatives, CustomStep, TwoUpdates)
}


@small_partitions()
def run(
    strategy,
    model="Ranker",
    optimizer="adagrad",
    sharded=True,
    batch_size=8,
    num_shards=None,
    group_size=None,
    **compile_options,
):
    """Returns the results of `fit`, `evaluate` and `predict`."""

    def build():
        built = MODELS[model](shard_over_workers=sharded, lazy=optimizer == "lazy", num_shards=num_shards)
        built.compile(OPTIMIZERS[optimizer](), "mse", **compile_options)
        return built

    reasons = []
    listener = events.subscribe(
        lambda event, fields: event == "step_planned" and reasons.append(fields["reason"])
    )
    try:
        stacking = small_groups(group_size) if group_size else contextlib.nullcontext()
        with without_stacks() if strategy is None else stacking:
            result = oracle.train(strategy, build, dataset(batch_size))
        trained = result.pop("model")
        result["weights"].append(trained.predict(dataset(seed=1), verbose=0))
        result["weights"].append(trained.items.contains(examples()[0]["ids"]).numpy())
        with oracle.scope_of(strategy):
            result["weights"].append(trained.items(examples()[0]["ids"]).numpy())
    finally:
        events.unsubscribe(listener)
    statistics = {
        name: trained.get_layer(name).statistics() for name in ("items", "counted", "full", "frozen")
    }
    return {**result, "serial": list(filter(None, reasons)), "statistics": statistics}


def on_workers(arguments=(), compiling_workers=(), **options):
    keras.config.set_floatx("float64")
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(**dict(arguments))
    is_compiled = strategy.cluster_resolver.task_id in compiling_workers
    with mock.patch.object(shards, "MIN_COMPILED_ROWS", 0) if is_compiled else contextlib.nullcontext():
        return run(strategy, **options)


def on_servers(cluster, policy="synchronous", **options):
    models.in_double_precision()
    return run(models.strategy(cluster, policy), batch_size=4 if policy == "synchronous" else 8, **options)
