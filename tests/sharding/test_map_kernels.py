"""The compiled loops of ID maps give the same bits as TensorFlow's operations, on seeded random steps."""

import functools
import itertools
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support.tiers import short
from tfdist_ext._src.layers import dynamic_embedding
from tfdist_ext._src.sharding.dynamic import index, keys, shards
from tfdist_ext._src.sharding.dynamic.maps import ORDER, Total
from tfdist_ext._src.sharding.kernels import map_loops
from tfdist_ext.layers import DynamicEmbedding, EmbeddingCollection, TableConfig

pytestmark = pytest.mark.quick
EXTREME = np.array([0, -1, -2, -3, 2**63 - 1, -(2**63)])
# Their low bits are equal, so they start to probe at the same bucket.
COLLIDING = np.random.default_rng(0).integers(-(2**39), 2**39, 300) << 24
# One row, one partition, and three partitions that each free at least two rows at a time.
CAPACITIES, PARTITION_ROWS = {"a": 1, "b": 7, "c": 200}, 64


class Trainer:
    """Three tables that share their lookups and updates: the layers of a stack, or the tables of a collection."""

    def __init__(self, is_compiled, is_collection, min_count, eviction):
        self.strategy = tfdist_ext.MirroredStrategy(["CPU:0"])
        self.is_collection = is_collection
        options = {"min_count": min_count, "eviction": eviction}
        initializer = keras.initializers.RandomUniform(seed=1)
        with self.strategy.scope(), mock.patch.object(dynamic_embedding, "_PARTITION_ROWS", PARTITION_ROWS):
            ids = keras.Input((len(CAPACITIES),), dtype="int64")
            if is_collection:
                tables = {
                    name: TableConfig(size, 2, raw_ids=True, initializer=initializer, **options)
                    for name, size in CAPACITIES.items()
                }
                self.layer = EmbeddingCollection(tables, concatenate=True)
                rows = self.layer(ids)
            else:
                options["embeddings_initializer"] = initializer
                tables = [DynamicEmbedding(size, 2, **options) for size in CAPACITIES.values()]
                self.layer = tables[-1]
                rows = keras.ops.concatenate([table(ids[:, i]) for i, table in enumerate(tables)], 1)
            self.model, optimizer = keras.Model(ids, rows), keras.optimizers.Adagrad(0.5)
            optimizer.build(trainable := self.model.trainable_variables)
        self.optimizer = optimizer  # `remove` resets the slots of live optimizers only.
        self.variables = [*self.model.weights, *optimizer.variables]

        def step(ids):
            with tf.GradientTape() as tape:
                rows = self.model(ids, training=True)
                loss = tf.reduce_sum(tf.sin(rows))
            optimizer.apply(tape.gradient(loss, trainable), trainable)
            return rows

        with mock.patch.object(shards, "MIN_COMPILED_ROWS", 0 if is_compiled else 2**62):
            function = tf.function(lambda ids: self.strategy.run(step, (ids,)), autograph=False)
            self.step = function.get_concrete_function(tf.TensorSpec([None, len(CAPACITIES)], tf.int64))

    def remove(self, ids):
        self.layer.remove(*["c"] * self.is_collection, ids)

    def state(self):
        return [variable.numpy() for variable in self.variables]

    def restore(self, state):
        for variable, value in zip(self.variables, state, strict=True):
            variable.assign(value)

    def named(self, name):
        return [variable for variable in self.model.weights if variable.name == name]


trainer = functools.cache(Trainer)
QUICK = (False, 2, "frequency"), (True, 1, "age")
SETTINGS = itertools.product([False, True], [1, 2, 3], ["age", "frequency", None])


@pytest.mark.parametrize("settings", short(QUICK, SETTINGS), ids=str)
def test_steps_have_equal_bits(settings):
    is_collection, _, eviction = settings
    random, pair = np.random.default_rng(1), [trainer(compiled, *settings) for compiled in (True, False)]
    pool = np.concatenate([EXTREME, (keys.ids_in_stack if is_collection else keys.ids_of)(COLLIDING)])
    pool = np.concatenate([pool, random.integers(-(2**63), 2**63 - 1, 600)])
    states = []
    with mock.patch.object(map_loops, "admit", wraps=map_loops.admit) as admit:
        for step in range(150):
            size, variety = random.choice([0, 1, 3, 20, 90, 700]), random.choice([8, 300, len(pool)])
            ids, results, calls = tf.constant(random.choice(pool[:variety], (size, 3))), [], []
            for one in pair:
                admit.reset_mock()
                results.append([one.step(ids).numpy(), *one.state()])
                calls.append(admit.called)
            assert calls == [True, False]
            for found, expected in zip(*results, strict=True):
                assert found.tobytes() == expected.tobytes(), f"Step {step}"
            states.append(results[0][1:])
            for one in pair:
                if step % 20 == 19:  # The hash tables must be rebuilt.
                    one.restore(states[step - 9])
                if step % 30 == 29 and settings not in QUICK:  # TensorFlow's operations change the same maps.
                    one.remove(pool[:40])
    totals = np.concatenate(pair[0].named("ids_totals")).sum(0)
    assert totals[Total.REJECTIONS] and (totals[Total.EVICTIONS] or eviction is None)


@pytest.mark.parametrize("count", [0, 1, 50, 230])
def test_probing_finds_what_tensorflow_finds(count):
    """The keys of one chain fill up to 90% of the buckets, so it wraps around."""
    owner, held = tf.Variable(0), COLLIDING[:count] + 255
    (table,) = index.handles_of([owner])
    index.rebuild(table, tf.constant(256, tf.int64), tf.constant(held), tf.range(count) + 1, tf.constant(7))
    wanted = np.concatenate([COLLIDING + 255, [keys.VERSION, 1, 2**63 - 1, -(2**63)]])
    found = np.empty_like(wanted)
    map_loops.probe(wanted, found, *map(np.array, index.buckets_of(table)))
    np.testing.assert_array_equal(found, index.find([table], [tf.constant(wanted)])[0])
    assert np.count_nonzero(found) == count + 1


def test_a_step_does_not_change_a_snapshot():
    one = trainer(True, *QUICK[1])
    (entries,) = one.named("ids")
    snapshot = tfdist_ext._src.base.compat.read_without_copy(entries.value)
    before = snapshot.numpy()
    one.step(tf.fill([1, 3], tf.constant(12345, tf.int64)))
    np.testing.assert_array_equal(snapshot, before)
    assert (entries.numpy() != before).any()


@pytest.mark.parametrize(("occupied", "order", "partition"), [(0, 4, 0), (0, -1, 0), (5, 0, 0), (0, 0, 1)])
def test_admission_does_not_write_outside_a_damaged_map(occupied, order, partition):
    entries, totals = np.zeros((4, 3), np.int64), np.zeros((1, len(Total)), np.int64)
    entries[0, ORDER], totals[0, Total.OCCUPIED] = order, occupied
    first_rows, sizes, new, partitions, rows = np.array([[0], [4], [9], [partition], [-1]])
    with pytest.raises(IndexError, match="is damaged"):
        map_loops.admit(True, False, first_rows, sizes, totals, new, partitions, rows, entries)
