"""Rows are assigned, removed and listed by ID, and training afterwards equals one device."""

from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import optimizers

import tfdist_ext
from tests.layers.dynamic import programs
from tests.layers.embeddings.test_checkpoints import run as run
from tests.parameter_server.in_process import models
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.sharding import variable
from tfdist_ext._src.sharding.dynamic import keys
from tfdist_ext.layers import DynamicEmbedding
from tfdist_ext.optimizers import RowWiseAdagrad

pytestmark = pytest.mark.usefixtures("float64")

IDS = np.array([0, -1, -2, -3, 2**63 - 1, -(2**63), *(np.arange(1, 195) << 40)])
VECTORS = np.random.default_rng(0).normal(size=(200, 2))
OPTIMIZERS = {
    "adagrad": lambda: optimizers.Adagrad(0.5),
    "row-wise": lambda: RowWiseAdagrad(0.5),
    "adam with an average": lambda: optimizers.Adam(0.1, use_ema=True),
    "scaled": lambda: optimizers.LossScaleOptimizer(optimizers.SGD(0.1, momentum=0.9)),
}


@pytest.fixture(autouse=True)
def small_chunks():
    with mock.patch.object(variable, "CHUNK_BYTES", 200):
        yield


@programs.small_partitions(16)
def network(capacity=64, optimizer="adagrad", dtype="int64", **options):
    table = DynamicEmbedding(
        capacity, 2, embeddings_initializer=keras.initializers.RandomNormal(seed=1), **options
    )
    model = keras.Sequential([keras.Input((), dtype=dtype), table])
    model.compile(OPTIMIZERS[optimizer](), "mse")
    return model, table


def listed(table, batch_size=7):
    batches = list(table.items(batch_size))
    assert all(0 < len(ids) <= batch_size for ids, _ in batches)
    pairs = [pair for ids, vectors in batches for pair in zip(ids.tolist(), vectors.tolist(), strict=True)]
    assert len(dict(pairs)) == len(pairs) == table.statistics()["occupied"]
    return dict(pairs)


def test_keys_are_inverted():
    np.testing.assert_array_equal(keys.ids_of(keys.keys_of(tf.constant(IDS)).numpy()), IDS)


@pytest.mark.full
@pytest.mark.parametrize("num_edits", [20, 100])
@pytest.mark.parametrize("eviction", ["age", "frequency", None])
def test_random_edits_follow_a_dictionary(eviction, num_edits):
    (model, table), random, expected = network(eviction=eviction), np.random.default_rng(0), {}
    for _ in range(num_edits):
        ids, action = random.choice(IDS, random.integers(1, 25), replace=False), random.integers(3)
        vectors, evictions = random.normal(size=(len(ids), 2)), table.statistics()["evictions"]
        if action == 0:
            try:
                table.assign(ids, vectors)
                expected |= zip(ids.tolist(), vectors.tolist(), strict=True)
                assert table.contains(ids).numpy().all()
            except ValueError as error:
                assert eviction is None and "no room" in str(error)
        elif action == 1:
            table.remove(np.tile(ids, 2))
            expected = {one: row for one, row in expected.items() if one not in ids}
            assert len(expected) == table.statistics()["occupied"]
            evictions = table.statistics()["evictions"]
        else:
            model.train_on_batch(ids, vectors)
            known = ids[table.contains(ids).numpy()]
            expected |= zip(known.tolist(), table(known).numpy().tolist(), strict=True)
        actual, counts = listed(table), table.statistics()
        assert actual == {one: expected[one] for one in actual}
        assert len(expected) - len(actual) == counts["evictions"] - evictions
        assert counts["occupied"] == counts["admissions"] - counts["evictions"]
        assert set(IDS[table.contains(IDS).numpy()]) == actual.keys()
        expected = actual
    assert counts["occupied"] > 40


@pytest.mark.full
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_edited_rows_have_the_slots_of_a_new_optimizer(optimizer):
    model, table = network(4, optimizer)
    model.optimizer.build(model.trainable_variables)
    slots = [one for one in model.optimizer.variables if one.shape[:1] == (4,)]
    initial = [one.numpy() for one in slots]
    for _ in range(2):
        model.train_on_batch(IDS[:4], VECTORS[:4])
    assert slots and not any((one.numpy() == value).any() for one, value in zip(slots, initial, strict=True))
    table.assign(IDS[3:6], VECTORS[3:6])  # One is known, and two evict others.
    table.remove(IDS[:3])
    rows = table.weights[0].numpy()
    assert sorted(rows.tolist()) == sorted([*VECTORS[3:6].tolist(), [0, 0]])
    for slot, value in zip(slots, initial, strict=True):
        np.testing.assert_array_equal(slot, rows if slot.name.endswith("average") else value)


@pytest.mark.full
def test_strings_are_listed_as_fingerprints_and_removal_forgets_counts():
    (model, table), words = network(dtype="string", min_count=2), tf.constant(["tea", "milk", "tea"])
    table.assign(words, VECTORS[[0, 1, 0]])
    fingerprints = tf.strings.to_hash_bucket_fast(words[:2], 2**63 - 1).numpy()
    assert listed(table) == dict(zip(fingerprints.tolist(), VECTORS[:2].tolist(), strict=True))
    np.testing.assert_array_equal(table(fingerprints), table(words[:2]))
    words = tf.constant(["rice", "salt"])
    model.train_on_batch(words, VECTORS[:2])
    table.remove(["rice", "never seen"])
    model.train_on_batch(words, VECTORS[:2])
    assert table.contains(words).numpy().tolist() == [False, True]


@pytest.mark.full
def test_earlier_weights_bring_a_removed_id_back():
    _, table = network()
    table.assign(IDS[:9], VECTORS[:9])
    before = table.get_weights()
    table.remove(IDS[:1])
    _, other = network()
    other.set_weights(table.get_weights())
    assert not other.contains(IDS[:1])  # Builds a hash table without the ID.
    other.set_weights(before)
    np.testing.assert_array_equal(other(IDS[:9]), VECTORS[:9])


def test_errors_change_nothing():
    _, table = network(8, eviction=None)
    table.assign(IDS[:6], VECTORS[:6])
    table.assign([], np.zeros((0, 2)))
    table.remove([])
    before = table.get_weights()
    for kind, message, call in [
        (ValueError, "no room for 1 of the 9 IDs", lambda: table.assign(IDS[:9], VECTORS[9:18])),
        (ValueError, "no room for 1 of the 5 IDs", lambda: network(4)[1].assign(IDS[:5], VECTORS[:5])),
        (ValueError, "positions 0 and 2", lambda: table.assign([5, 6, 5], VECTORS[:3])),
        (ValueError, r"shape \(2, 2\)", lambda: table.assign([5, 6], VECTORS[:3])),
        (ValueError, "row 1 is not", lambda: table.assign([5, 6], [[0, 0], [0, np.inf]])),
        (TypeError, "integer or string", lambda: table.remove(np.array([0.5]))),
        (TypeError, "integer or string", lambda: table.contains(np.array([0.5]))),
        (TypeError, "must be dense", lambda: table.remove(tf.ragged.constant([[1], []]))),
        (ValueError, "positive integer", lambda: table.items(0)),
        (ValueError, "not built", lambda: DynamicEmbedding(4, 2).remove([1])),
        (NotImplementedError, "between steps", tf.function(lambda: table.remove([0]), autograph=False)),
    ]:
        with pytest.raises(kind, match=message):
            call()
    np.testing.assert_equal(table.get_weights(), before)


def edit_and_train(where, eviction="age", **options):
    keras.config.set_floatx("float64")
    strategy = tfdist_ext.MultiWorkerMirroredStrategy() if where == "workers" else None
    strategy = models.strategy([1, 2], "bounded 0") if where == "ps" else strategy
    with oracle.scope_of(strategy):
        model, table = network(80, min_count=2, eviction=eviction, **{"shard_over_workers": True, **options})
    data = oracle.batched((IDS[np.arange(160) // 2 % 8 + np.arange(160) // 3], VECTORS[:160]), 8)
    edit = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda epoch, _: (table.remove(IDS[epoch::2]), table.assign(IDS[45:85], VECTORS[:40]))
    )
    with mock.patch.object(variable, "CHUNK_BYTES", 200):
        table.assign(IDS[150:] if eviction else IDS[190:], VECTORS[150:] if eviction else VECTORS[190:])
        model.fit(data, epochs=2, shuffle=False, verbose=0, callbacks=[edit])
    model.fit(data, shuffle=False, verbose=0)
    if where == "workers" and table.shard_over_workers:
        with pytest.raises(ValueError, match="different arguments"):
            table.remove([strategy.extended.worker_index])
    rows = listed(table, 30)
    return [np.array(list(rows)), np.array(list(rows.values())), *model.get_weights()]


JOBS = {
    "2 workers": {"where": "workers"},
    "servers": {"where": "ps"},
    "3 workers, no eviction": {"where": "workers", "num_workers": 3, "eviction": None},
    "replicated on 2 workers of 2 devices": {"where": "workers", "devices": 2, "shard_over_workers": False},
    "2 workers of 2 devices": {"where": "workers", "devices": 2, "optimizer": "adam with an average"},
    "1 shard, no eviction": {"where": "ps", "num_shards": 1, "eviction": None, "optimizer": "row-wise"},
}


@pytest.mark.full
@pytest.mark.parametrize("job", JOBS)
def test_training_between_edits_equals_one_device(run, job):
    shared = {name: JOBS[job][name] for name in ("eviction", "optimizer") if name in JOBS[job]}
    expected = edit_and_train("one device", **shared)
    assert len(expected[0]) > 50
    for result in run(edit_and_train, **JOBS[job]):
        for actual, wanted in zip(result, expected, strict=True):
            if wanted.dtype == np.int64:
                np.testing.assert_array_equal(actual, wanted)
            np.testing.assert_allclose(actual, wanted, rtol=0, atol=1e-12)  # Only the order of sums differs.
