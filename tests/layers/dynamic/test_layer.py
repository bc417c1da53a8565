"""`DynamicEmbedding` on one device: inputs, initial values, gradients, assigned weights and errors."""

import gc

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import initializers

import tfdist_ext
from tests.layers.dynamic import programs
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.sharding.dynamic import index
from tfdist_ext.layers import DynamicEmbedding

pytestmark = pytest.mark.usefixtures("float64")


def step(layer, ids, optimizer=None, call=None):
    with tf.GradientTape() as tape:
        loss = tf.reduce_sum((call or layer)(tf.constant(ids), training=True))
    optimizer = optimizer or keras.optimizers.SGD(1.0)
    optimizer.apply(tape.gradient(loss, layer.trainable_variables), layer.trainable_variables)


@pytest.mark.full
@pytest.mark.parametrize(("dtype", "tolerance"), [("float64", 1e-12), ("float32", 1e-5)])
@pytest.mark.parametrize("optimizer", [keras.optimizers.SGD, keras.optimizers.Adagrad, keras.optimizers.Adam])
def test_training_equals_an_embedding_with_a_known_vocabulary(optimizer, dtype, tolerance):
    keras.config.set_floatx(dtype)
    random = np.random.default_rng(0)
    vocabulary = np.char.mod("id%d", np.arange(50)).astype(object)
    # Plain Keras does not sum repeated IDs, so a batch has none.
    numbers, labels = np.concatenate([random.permutation(50)[:8] for _ in range(9)]), random.random((72, 1))
    dynamic = DynamicEmbedding(64, 3)
    plain = keras.layers.Embedding(50, 3, weights=dynamic(tf.constant(vocabulary), training=True).numpy())
    results = []
    for layer, ids in ((dynamic, vocabulary[numbers]), (plain, numbers)):
        top = keras.layers.Dense(1, kernel_initializer=initializers.RandomNormal(stddev=1.0, seed=1))
        model = keras.Sequential(
            [keras.Input((), dtype="string" if layer is dynamic else "int64"), layer, top]
        )
        model.compile(optimizer(0.1), "mse")
        model.fit(oracle.batched((ids, labels), 8), epochs=2, shuffle=False, verbose=0)
        results.append(model(tf.constant(ids)))
    np.testing.assert_allclose(*results, rtol=0, atol=tolerance)


@pytest.mark.full
@pytest.mark.parametrize("name", ["RandomUniform", "RandomNormal", "TruncatedNormal", "HeNormal", "Ones"])
def test_initial_rows_depend_on_the_seed_and_the_id_and_have_the_distribution(name):
    def initializer(seed):
        return initializers.get(name) if name == "Ones" else initializers.get(name).__class__(seed=seed)

    def rows(ids, seed=1, capacity=10):
        return DynamicEmbedding(capacity, 8, embeddings_initializer=initializer(seed))(
            ids, training=True
        ).numpy()

    ids = np.arange(20_000)
    found, quantiles = rows(ids), [0.01, 0.2, 0.5, 0.8, 0.99]
    expected = np.concatenate([initializer(seed)((10, 8)) for seed in range(500)])
    np.testing.assert_allclose(
        *(np.quantile(x, quantiles) for x in (found, expected)), atol=0.06 * expected.std()
    )
    np.testing.assert_array_equal(rows(ids[::-7]), found[::-7])
    if name != "Ones":
        columns = np.hstack([found, np.roll(found, 1, 0), rows(ids, seed=2)])
        assert np.abs(np.corrcoef(columns.T) - np.eye(24)).max() < 0.04


def test_evaluation_uses_the_fallback_row_and_inserts_nothing():
    layer = DynamicEmbedding(10, 2)
    step(layer, [b"known", b"\xff"])
    layer.fallback.assign([3.0, 4.0])
    before = layer.get_weights()
    layer(tf.constant(["new"]), training=True)
    rows = layer(tf.constant(["new", "known"])).numpy()
    assert rows[0].tolist() == [3, 4] != rows[1].tolist()
    np.testing.assert_equal(layer.get_weights(), before)


@pytest.mark.full
def test_lookups_follow_assigned_weights():
    layer = DynamicEmbedding(2, 2)
    states = []
    for ids in ([1, 2], [3, 4], [2, 1], [4, 3]):
        step(layer, ids)
        states.append((layer.get_weights(), layer(tf.range(5)).numpy()))
    for weights, rows in states:
        layer.set_weights(weights)
        np.testing.assert_array_equal(layer(tf.range(5)), rows)


@pytest.mark.full
def test_the_hash_table_keeps_its_size_under_eviction_and_is_freed():
    layer = DynamicEmbedding(80, 1)
    for start in range(0, 2000, 10):
        step(layer, np.arange(start, start + 10))
    assert layer.contains(np.arange(2000)).numpy().nonzero()[0].tolist() == list(range(1920, 2000))
    (handle,) = index.handles_of([layer.weights[2].value])
    keys, _ = tf.raw_ops.LookupTableExportV2(table_handle=handle, Tkeys=tf.int64, Tvalues=tf.int32)
    assert len(keys) == index.num_buckets(80)
    del layer
    gc.collect()
    DynamicEmbedding(1, 1).build()
    with pytest.raises(tf.errors.NotFoundError):
        tf.raw_ops.LookupTableSizeV2(table_handle=handle)


@pytest.mark.full
@pytest.mark.parametrize("name", ["ftrl", "adamw", "accumulated", "scaled", "multi"])
def test_a_new_id_inherits_nothing_from_the_evicted_one(name):
    make = {**programs.OPTIMIZERS, "ftrl": lambda: keras.optimizers.Ftrl(0.1, initial_accumulator_value=0.7)}[
        name
    ]
    results = []
    for capacity in (1, 2):
        layer = DynamicEmbedding(
            capacity, 2, embeddings_initializer=initializers.RandomNormal(seed=1), name="t"
        )
        optimizer = make()
        for one in (5, 5, 5, 6, 6, 6, 6):
            step(layer, [one], optimizer)
        results.append(layer(tf.constant([6])))
    if name == "accumulated":  # The norm that is clipped includes the other row.
        assert np.abs(results[0] - results[1]).max() < 2e-3
    else:
        np.testing.assert_allclose(*results, rtol=0, atol=1e-12)


@pytest.mark.full
def test_gradients_pass_through_a_nested_function():
    layer, reference = (DynamicEmbedding(9, 2, embeddings_initializer="zeros") for _ in range(2))
    layer.build()
    step(layer, [7, 2**40, 7], call=tf.function(layer.__call__))
    step(reference, [7, 2**40, 7])
    np.testing.assert_equal(layer.get_weights(), reference.get_weights())


@pytest.mark.full
@pytest.mark.parametrize("dtype", ["string", "int64"])
def test_padded_ragged_and_sparse_ids_are_pooled_alike(dtype):
    ragged = tf.ragged.constant([[4, 5, 4], [], [6]], tf.int64)
    ragged = tf.strings.as_string(ragged) if dtype == "string" else ragged
    layer = DynamicEmbedding(9, 2, combiner="mean", mask_zero=True)
    rows = layer(ragged.values[:, None], training=True).numpy()
    for ids in (ragged, ragged.to_tensor(), ragged.to_sparse()):
        np.testing.assert_allclose(layer(ids, training=True), [rows[:3].mean(0), [0, 0], rows[3]])
    masking = DynamicEmbedding(9, 2, mask_zero=True)
    model = keras.Sequential([keras.Input((3,), dtype=dtype), masking, keras.layers.GlobalAveragePooling1D()])
    rows = masking(ragged.values, training=True).numpy()
    np.testing.assert_allclose(model(ragged.to_tensor(), training=True)[2], rows[3])


def test_errors_name_the_cause():
    for arguments, message in [
        ({"capacity": 0}, "`capacity` must be a positive"),
        ({"min_count": 1.5}, "`min_count` must be a positive"),
        ({"eviction": "lru"}, '"age", "frequency" or None'),
        ({"embeddings_initializer": "orthogonal"}, "initialized from its ID"),
    ]:
        with pytest.raises(ValueError, match=message):
            DynamicEmbedding(**{"capacity": 4, "output_dim": 2, **arguments}).build()
    layer = DynamicEmbedding(4, 2)
    with pytest.raises(TypeError, match='dtype="int64"'):
        layer(keras.Input(()))
    with pytest.raises(NotImplementedError, match="jit_compile=False"):
        tf.function(lambda: layer(tf.range(2)), jit_compile=True)()
    with pytest.raises(ValueError, match="do not make its gradient dense"):
        keras.optimizers.SGD().apply([tf.ones_like(layer.weights[0])], layer.weights[:1])
    by_rows = tf.IndexedSlices(tf.ones_like(layer.weights[0]), tf.range(4, dtype=tf.int64))
    with pytest.raises(tf.errors.InvalidArgumentError, match="only by calling the layer"):
        keras.optimizers.SGD().apply([by_rows], layer.weights[:1])
    with (
        tf.distribute.MirroredStrategy(["CPU:0"]).scope(),
        pytest.raises(ValueError, match="tfdist_ext"),
    ):
        DynamicEmbedding(4, 2).build()


def test_the_stored_format_does_not_change():
    layer = DynamicEmbedding(5000, 1)
    step(layer, [0, 1])
    step(layer, ["tea"])
    entries, totals = layer.get_weights()[2:]
    found = {int(row): entries[row].tolist() for row in entries[:, 0].nonzero()[0]}
    assert found == {
        0: [-2152535657050944084, 2**32 + 1, 0],
        1: [-7995527694508729154, 2**32 + 1, 0],
        2: [-2402237982516708827, 2**32 + 2, 0],
    }
    assert totals[:, :6].tolist() == [[3, 3, 0, 0, 0, 2], [0, 0, 0, 0, 0, 2]]


@pytest.mark.full
def test_memory_estimate_counts_the_shard_and_its_map():
    def estimate(**options):
        def build():
            table = DynamicEmbedding(2**24, 16, name="table", **options)
            model = keras.Sequential([keras.Input((), dtype="int64"), table])
            model.compile(tfdist_ext.optimizers.RowWiseAdagrad(), "mse")
            return model

        return tfdist_ext.estimate_memory(
            build, num_workers=8, global_batch_size=64, layout=tfdist_ext.Layout()
        )

    keras.config.set_floatx("float32")
    for sharded, rows in ((True, 2**21), (False, 2**24)):
        found = estimate(shard_over_workers=sharded)[0]
        assert found.weight_bytes / rows == pytest.approx(64 + 24 + 24, abs=0.1)
        assert found.optimizer_bytes / rows == pytest.approx(4, abs=0.1)
        assert found.gradient_bytes < 2**16


@pytest.mark.full
def test_a_second_optimizer_is_reported_only_while_the_first_exists(caplog):
    model = keras.Sequential([keras.Input((), dtype="int64"), DynamicEmbedding(4, 1)])
    for name in ("adagrad", "adam"):
        model.compile(name, "mse")
        model.fit(np.arange(2), np.ones(2), verbose=0)
    assert "one optimizer" not in caplog.text
    step(model.layers[0], [1], keras.optimizers.Adagrad())
    assert caplog.text.count("train the table with one optimizer") == 1


@pytest.mark.full
def test_lookups_in_control_flow_are_not_trained_silently():
    layer = DynamicEmbedding(4, 2)
    layer.build()

    def branch(ids, training):
        return tf.cond(ids[0] > 0, lambda: layer(ids), lambda: tf.zeros([1, 2], tf.float64))

    with pytest.raises(NotImplementedError, match="Move it out of the branch"):
        step(layer, [1], call=tf.function(branch))
