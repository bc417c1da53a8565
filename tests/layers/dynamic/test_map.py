"""Admission and eviction follow a dictionary, and each ID keeps its own row and slots."""

import collections
import functools
import itertools

import hypothesis
import keras
import numpy as np
import pytest
import tensorflow as tf
from hypothesis import strategies

from tests.layers.dynamic import programs
from tests.support.tiers import short
from tfdist_ext._src.sharding.dynamic import keys
from tfdist_ext.layers import DynamicEmbedding

pytestmark = pytest.mark.usefixtures("float64")

IDS = np.array([0, -1, -2, -3, 2**63 - 1, -(2**63), *(np.arange(1, 295) << 40)])
RATE, ACCUMULATOR = 0.5, 0.3


class Partition:
    """The documented rules, for the IDs of one partition. Where ranks are equal, any victim is right."""

    def __init__(self, size, eviction):
        self.size, self.eviction, self.base = size, eviction, 0
        self.held = {}  # The count and the last step of each ID.
        self.totals = collections.Counter()

    def has_room(self):
        return self.eviction is not None or len(self.held) < self.size

    def step(self, step, ids, survivors):
        """Counts or admits IDs, in the order of their keys. Returns those that are admitted."""
        new = [one for one in ids if one not in self.held]
        self.held |= {one: (self.held[one][0] + 1, step) for one in ids if one in self.held}
        free = self.size - len(self.held)
        if self.eviction and len(new) > free:
            ranks = {
                one: rank if self.eviction == "frequency" else rank[::-1] for one, rank in self.held.items()
            }
            idle = sorted(
                (one for one in self.held if one not in ids), key=lambda x: (ranks[x], x in survivors)
            )
            for one in idle[: max(len(new), self.size // 32) - free]:
                count, _ = self.held.pop(one)
                self.base = max(self.base, count) if self.eviction == "frequency" else 0
                self.totals["evictions"] += 1
        admitted = new[: self.size - len(self.held)]
        self.held |= dict.fromkeys(admitted, (self.base + 1, step))
        self.totals.update(admissions=len(admitted), rejections=len(new) - len(admitted))
        return admitted


def held_by(variable):
    """Returns the positions in `IDS` of the keys in a variable of entries."""
    return set(np.flatnonzero(np.isin(keys.keys_of(tf.constant(IDS)), variable.numpy()[:, 0])))


@functools.cache
def trainer(size, count, min_count, eviction):
    initializer = keras.initializers.RandomNormal(seed=3)
    with programs.small_partitions(size):
        layer = DynamicEmbedding(
            size * count, 2, min_count=min_count, eviction=eviction, embeddings_initializer=initializer
        )
        layer.build()
    optimizer = keras.optimizers.Adagrad(RATE, ACCUMULATOR, epsilon=0)
    optimizer.build(layer.trainable_variables)

    @tf.function(input_signature=[tf.TensorSpec([None], tf.int64)])
    def train(ids):
        with tf.GradientTape() as tape:
            rows = layer(ids, training=True)
            loss = tf.reduce_sum(rows)
        optimizer.apply(tape.gradient(loss, layer.trainable_variables), layer.trainable_variables)
        return rows, layer(IDS), layer.contains(IDS)

    initial = DynamicEmbedding(1, 2, embeddings_initializer=initializer)(IDS, training=True).numpy()
    return layer, train, initial, layer.get_weights()


SETTINGS = list(itertools.product([1, 5, 64], [1, 3], [1, 3], ["age", "frequency", None]))
BATCHES = strategies.lists(
    strategies.tuples(strategies.integers(0, 2**16), strategies.sampled_from([0, 1, 2, 4, 12, 40, 300])),
    min_size=10,
    max_size=60,
)


@pytest.mark.ci_cases("(64, 1, 1, 'age')")
@pytest.mark.parametrize("settings", short([(5, 3, 3, "frequency"), (64, 1, 1, "age")], SETTINGS), ids=str)
@hypothesis.settings(max_examples=12, suppress_health_check=list(hypothesis.HealthCheck))
@hypothesis.given(batches=BATCHES, num_ids=strategies.sampled_from([8, 30, 300]))
def test_layer_follows_a_dictionary(settings, batches, num_ids):
    size, count, min_count, eviction = settings
    layer, train, initial, empty = trainer(*settings)
    layer.set_weights(empty)  # The slots keep the values of the last example, so admission must reset them.
    all_keys = keys.keys_of(tf.constant(IDS)).numpy()
    owners = keys.partition_of(all_keys, count)
    tables, waiting = ([Partition(size, rule) for _ in range(count)] for rule in (eviction, "age"))
    values, sums = initial.copy(), np.zeros(len(IDS))
    for step, (seed, length) in enumerate(batches, 1):
        batch, fallback = np.random.default_rng(seed).integers(num_ids, size=length), layer.fallback.numpy()
        used, served, contained = (tensor.numpy() for tensor in train(IDS[batch]))
        expected = np.tile(fallback, (len(IDS), 1))
        for number, (table, candidates) in enumerate(zip(tables, waiting, strict=True)):
            ids = sorted({one for one in batch if owners[one] == number}, key=lambda one: all_keys[one])[::-1]
            known, due = ([one for one in ids if (one in table.held) == wanted] for wanted in (True, False))
            if min_count > 1:
                candidates.step(step, due, held_by(layer.weights[4]))
                due = [one for one in due if candidates.held.get(one, [0])[0] >= min_count]
                candidates.held |= dict.fromkeys(due, (0, step))
            expected[known], expected[due] = values[known], initial[due] if table.has_room() else fallback
            admitted = table.step(step, known + due, set(np.flatnonzero(contained)))
            values[admitted], sums[admitted] = initial[admitted], ACCUMULATOR
            for one in known + admitted:
                gradient = np.sum(batch == one)
                sums[one] += gradient**2
                values[one] -= RATE * gradient / np.sqrt(sums[one])
        held = [one for table in tables for one in table.held]
        np.testing.assert_allclose(used, expected[batch], atol=1e-6)
        assert sorted(held) == np.flatnonzero(contained).tolist()
        np.testing.assert_allclose(served, np.where(contained[:, None], values, layer.fallback), atol=1e-6)
    totals = {
        name: sum(table.totals[name] for table in tables)
        for name in ("admissions", "evictions", "rejections")
    }
    assert layer.statistics() == {"capacity": size * count, "occupied": len(held), **totals}
