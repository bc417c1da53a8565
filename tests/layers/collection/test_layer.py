"""What an `EmbeddingCollection` computes, accepts and rejects in one process."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.layers.collection import programs
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.sharding import initial_values
from tfdist_ext.layers import EmbeddingCollection, FeatureConfig, TableConfig

pytestmark = pytest.mark.usefixtures("float64")

TABLES = {"b": TableConfig(7, 2), "wide": TableConfig(7, 3), "a": TableConfig(9, 2)}
FEATURES = {
    "z": FeatureConfig("b", combiner="mean", mask_zero=True, columns=3),
    "y": FeatureConfig("wide", mask_zero=True, columns=3),
    "x": FeatureConfig("a", mask_zero=True, columns=3),
    "w": FeatureConfig("b", mask_zero=True, columns=3),
}
IDS = np.array([[1, 6, 1], [0, 0, 0], [-1, 0, 0], [2, 3, 0]])
WEIGHTS = np.arange(1.0, 13).reshape(4, 3) * (IDS != 0)
FORMS = {
    "padded": tf.constant,
    "ragged": lambda x: tf.RaggedTensor.from_tensor(x, padding=0),
    "sparse": tf.sparse.from_dense,
    "unknown length": lambda x: tf.compat.v1.placeholder_with_default(x, [None, None]),
}


def table_of(layer, name):
    return np.concatenate([vectors for _, vectors in layer.items(name, batch_size=4)])


def expected_of(layer, weighted):
    results = {}
    for name, feature in FEATURES.items():
        factors = WEIGHTS if name in weighted else IDS != 0
        if feature.combiner == "mean":
            factors = factors / np.maximum(factors.sum(1, keepdims=True), 1)
        results[name] = (table_of(layer, feature.table)[IDS] * factors[:, :, None]).sum(1)
    return results


@pytest.mark.ci_cases("forms2")
@pytest.mark.parametrize("forms", [*([form] * 4 for form in FORMS), list(FORMS)])
def test_features_of_any_form(forms):
    layer, convert = (
        EmbeddingCollection(TABLES, FEATURES),
        dict(zip(FEATURES, map(FORMS.get, forms), strict=True)),
    )
    layer.build()

    @tf.function(autograph=False)
    def call():
        return layer(
            {name: to(IDS) for name, to in convert.items()}, {name: convert[name](WEIGHTS) for name in "zx"}
        )

    for name, expected in expected_of(layer, "zx").items():
        np.testing.assert_allclose(call()[name], expected, atol=1e-15)


def test_one_matrix_in_and_out_in_the_order_of_the_features():
    layer = EmbeddingCollection.from_config(
        EmbeddingCollection(TABLES, FEATURES, concatenate=True).get_config()
    )
    found = layer(np.tile(IDS, 4), np.tile(WEIGHTS, 4))
    np.testing.assert_allclose(found, np.hstack(list(expected_of(layer, FEATURES).values())), atol=1e-15)
    assert layer(np.zeros((0, 12), int)).shape == (0, 9)


@pytest.mark.parametrize(
    "call",
    [
        lambda layer, ids: layer(ids),
        lambda layer, ids: layer(keras.Input((), dtype="int64")[:, None] * ids[:1]),
    ],
)
def test_results_by_name_keep_the_order_of_the_features(call):
    assert list(call(EmbeddingCollection(TABLES, FEATURES), np.tile(IDS, 4))) == list(FEATURES)


@pytest.mark.parametrize("large_bytes", [1 << 24, 100])
def test_tables_have_the_initial_values_of_separate_layers(large_bytes, monkeypatch):
    monkeypatch.setattr(initial_values, "LARGE_TABLE_BYTES", large_bytes)
    tables = {name: one for name, one in programs.tables().items() if not one.raw_ids}
    layer = EmbeddingCollection(tables)
    layer.build()
    for name, one in tables.items():
        expected = keras.initializers.get(one.initializer)((one.input_dim, one.output_dim))
        np.testing.assert_array_equal(table_of(layer, name), expected)
    assert (len(layer.trainable_weights), len(layer.non_trainable_weights)) == (2, 1)


@pytest.mark.parametrize("raw_ids", [False, True])
def test_the_graph_does_not_grow_with_the_tables(raw_ids):
    def size(count):
        layer = EmbeddingCollection({f"t{i}": TableConfig(5, 2, raw_ids=raw_ids) for i in range(count)})
        layer.build()
        ragged = tf.RaggedTensorSpec([None, None], tf.int64)
        specs = {f"t{i}": ragged if i % 2 else tf.TensorSpec([None], tf.int64) for i in range(count)}
        graph = tf.function(layer, autograph=False).get_concrete_function(specs).graph
        return sum(op.type not in ("Placeholder", "Identity") for op in graph.get_operations())

    assert size(4) == size(40)


def test_rows_are_assigned_listed_and_removed_by_table():
    raw = TableConfig(5000, 2, raw_ids=True)
    layer = EmbeddingCollection(
        {"a": TableConfig(3, 2, raw_ids=True), "b": raw, "c": TABLES["a"], "d": TABLES["b"]}
    )
    layer.build()
    for number, name in enumerate("abcd", 1):
        layer.assign(name, [5, 6], np.full((2, 2), number))
    layer.remove("a", [5])
    assert [one[:, 0].numpy().tolist() for one in layer(np.tile([[5], [6]], 4)).values()] == [
        [0, 1],
        [2, 2],
        [3, 3],
        [4, 4],
    ]
    assert [sorted(np.concatenate([ids for ids, _ in layer.items(name)])) for name in "ab"] == [[6], [5, 6]]
    assert [(n, one["capacity"], one["occupied"]) for n, one in layer.statistics().items()] == [
        ("a", 3, 1),
        ("b", 5000, 2),
    ]
    with pytest.raises(ValueError, match=r"`a` has no room.*`input_dim` \(3\)"):
        layer.assign("a", range(4), np.ones((4, 2)))
    with pytest.raises(ValueError, match=r"out of range for table `c`.*ID: 9"):
        layer.assign("c", [9], np.ones((1, 2)))


@pytest.mark.full
def test_loading_the_same_id_into_another_table_renews_the_hash_table():
    first, second = (
        EmbeddingCollection(dict.fromkeys("ab", TableConfig(3, 1, raw_ids=True)), concatenate=True)
        for _ in "ab"
    )
    for layer, name in ((first, "a"), (second, "b")):
        layer.build()
        layer.assign(name, [5], [[1.0]])
    first.set_weights(second.get_weights())
    assert first(np.array([[5, 5]])).numpy().tolist() == [[0, 1]]


def test_a_compiled_update_leaves_held_values_alone():
    """An asynchronous save holds the buffers in the same way."""
    with oracle.mirrored(1).scope():
        layer = EmbeddingCollection({"a": TableConfig(9, 2, initializer="ones")}, concatenate=True)
        model = keras.Sequential([keras.Input((1,), dtype="int64"), layer])
        model.compile(keras.optimizers.Adagrad(0.5), "mse")

    def step():
        model.train_on_batch(np.array([[3]]), np.zeros((1, 2)))
        return [
            np.asarray(memoryview(v.value.values[0].read_value()))
            for v in (*layer.weights, model.optimizer.variables[2])
        ]

    addresses = [[one.ctypes.data for one in step()] for _ in range(2)]
    assert addresses[0] == addresses[1]
    held = step()
    copies = [one.copy() for one in held]
    assert all((new != old).sum() == 2 for new, old in zip(step(), copies, strict=True))
    np.testing.assert_array_equal(held, copies)


@pytest.mark.full
@pytest.mark.parametrize("is_coupled", [False, True])
def test_other_entries_of_the_input_leave_a_step_data_parallel(is_coupled):
    """The first entry is floating-point and mixes the examples. A feature that does so must be noticed."""

    class Ranker(keras.Model):
        def __init__(self):
            super().__init__()
            self.features = EmbeddingCollection({"id": TableConfig(9, 2, initializer="ones")})

        def call(self, ids):
            others = tf.cumsum(tf.cast(ids, self.compute_dtype))
            return self.features({"age": others, "id": tf.sort(ids) if is_coupled else ids})["id"]

    def build():
        model = Ranker()
        model.compile("sgd", "mse")
        return model

    data = oracle.batched((np.array([5, 1, 0, 3]), np.arange(8.0).reshape(4, 2)), 4)
    with programs.serial_reasons() as reasons:
        result = oracle.train(oracle.mirrored(2), build, data, evaluates=False)
    assert reasons == []
    oracle.assert_same_run(result, oracle.train(None, build, data, evaluates=False), 1e-12)


def test_an_invalid_id_is_named_and_applies_nothing():
    programs.rejects_an_invalid_id(tf.distribute.get_strategy())


@pytest.mark.parametrize(
    ("inputs", "weights", "message"),
    [
        ({"b": IDS}, None, r"lacks the features \['a'\]"),
        (IDS, None, "matrix with their 1 columns"),
        ({"a": IDS[None]}, None, "must have shape"),
        ({"a": WEIGHTS}, None, "takes integer IDs"),
        ({"a": IDS}, {"b": WEIGHTS}, "for some of the features"),
        ({"a": IDS}, {"a": WEIGHTS[:, :2]}, "but its `weights` are"),
        ({"a": [[1], []]}, {"a": [[], [1.0]]}, "one entry for each ID"),
    ],
)
def test_invalid_inputs(inputs, weights, message):
    if "one entry" in message:
        inputs, weights = ({"a": tf.ragged.constant(one["a"])} for one in (inputs, weights))
    with pytest.raises((ValueError, TypeError, tf.errors.InvalidArgumentError), match=message):
        EmbeddingCollection({"a": TABLES["a"]})(inputs, weights)


@pytest.mark.parametrize(
    ("create", "message"),
    [
        (lambda: TableConfig(0, 2), "`input_dim` must be a positive"),
        (lambda: TableConfig(5, 2, min_count=2), "require `raw_ids=True`"),
        (lambda: FeatureConfig("a", combiner="max"), "`combiner`"),
        (lambda: EmbeddingCollection(list(TABLES.values())), "must be a dictionary"),
        (lambda: EmbeddingCollection(TABLES, {"x": "c"}), "uses the table 'c'"),
        (lambda: EmbeddingCollection(TABLES, {"x": "a"}), r"No feature uses the tables \['b', 'wide'\]"),
    ],
)
def test_invalid_arguments(create, message):
    with pytest.raises((ValueError, TypeError), match=message):
        create()
