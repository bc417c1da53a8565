"""An export from a checkpoint equals its model for every use of a table, up to the rounding of `table_dtype`."""

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, ops

from tests.checkpoint.export.programs import NUM_ROWS, export, save, served_by_plain_tensorflow
from tests.layers.dynamic.programs import small_partitions
from tests.support.tiers import short
from tfdist_ext._src.base import compat
from tfdist_ext.layers import DynamicEmbedding, ShardedEmbedding, VocabularyParallelEmbedding

IDS = np.arange(NUM_ROWS)
LISTS = tf.ragged.constant([[1, 699, 1], [], [5, 0]], tf.int64)


def lookup(layer, dtype="int64"):
    return keras.Sequential([keras.Input((), dtype=dtype), layer])


def rounded(rows, dtype):
    """Returns the rows that an export serves, computed in NumPy."""
    if dtype != "int8":
        return rows.astype(dtype).astype(rows.dtype)
    scales = np.abs(rows).max(1, keepdims=True).astype("float32") / np.float32(127)
    return (np.rint(rows / np.where(scales, scales, 1)).astype("float32") * scales).astype(rows.dtype)


@pytest.mark.full
@pytest.mark.parametrize(("dtype", "row_bytes"), [("float32", 256), ("float16", 128), ("int8", 68)])
def test_rows_and_size(tmp_path, dtype, row_bytes):
    model = lookup(ShardedEmbedding(NUM_ROWS, 64))
    model.compile("adam", "mse")
    random = np.random.default_rng(0)
    rows = (random.normal(size=(NUM_ROWS, 64)) * 10 ** random.uniform(-4, 3, (NUM_ROWS, 1))).astype("float32")
    rows[3] = 0
    model.set_weights([rows])
    save(model, tmp_path / "run")
    served = export(
        lambda: lookup(ShardedEmbedding(NUM_ROWS, 64)), tmp_path / "run", tmp_path / "1", table_dtype=dtype
    )
    actual = served.serve(IDS).numpy()
    if dtype == "int8":  # Half a step, and the rounding of float32 at 127 steps.
        assert (np.abs(actual - rows) <= np.abs(rows).max(1, keepdims=True) / 127 * (0.5 + 1e-4)).all()
    else:
        np.testing.assert_array_equal(actual, rounded(rows, dtype))
    files = list((tmp_path / "1/variables").glob("*.data-*"))
    assert len(files) > 3
    assert 0 < sum(file.stat().st_size for file in files) - NUM_ROWS * row_bytes < 2000  # The object graph.
    with pytest.raises(tf.errors.InvalidArgumentError, match="out of range"):
        served.serve([NUM_ROWS])


class Custom(keras.Model):
    """Builds itself when it is called, takes two arguments, and reads its table in a branch."""

    def __init__(self):
        super().__init__()
        self.tables = [layers.Embedding(NUM_ROWS, 4, name="table")]
        self.top = layers.Dense(2, name="top")

    def call(self, ids, other):
        rows = self.tables[0](ids)
        table = self.tables[0].embeddings
        return self.top(rows + tf.cond(other[0] > 0, lambda: tf.gather(table, other), lambda: rows))


def of_lists(layer, **kind):
    ids = keras.Input((None,), dtype="int64", **kind)
    return keras.Model(ids, layers.Lambda(lambda rows: tf.reduce_sum(rows, 1), output_shape=(4,))(layer(ids)))


def weighted():
    inputs = [keras.Input((None,), dtype=dtype, ragged=True) for dtype in ("int64", "float32")]
    return keras.Model(inputs, ShardedEmbedding(NUM_ROWS, 4, combiner="mean")(*inputs))


def tied(kind):
    ids, table = keras.Input((), dtype="int64"), kind(NUM_ROWS, 4)
    return keras.Model(ids, table(table(ids), reverse=True))


def with_vocabulary():
    words = layers.StringLookup(vocabulary=["a", "b"])
    return keras.Sequential([keras.Input((), dtype="string"), words, layers.Embedding(3, 4)])


VECTOR = tf.TensorSpec([None], "int64")
# By name: the function that creates the model, its arguments, and its signature.
USES = {
    "weighted": (weighted, [[LISTS, tf.cast(LISTS, tf.float32) + 1]], None),
    "ragged": (lambda: of_lists(layers.Embedding(NUM_ROWS, 4), ragged=True), [LISTS], None),
    "sparse": (lambda: of_lists(layers.Embedding(NUM_ROWS, 4), sparse=True), [LISTS.to_sparse()], None),
    "tied": (lambda: tied(layers.ReversibleEmbedding), [IDS[:5]], None),
    "vocabulary parallel": (lambda: tied(VocabularyParallelEmbedding), [IDS[:5]], None),
    "custom": (Custom, [IDS[:5], IDS[5:10]], [VECTOR, keras.InputSpec("int64", (None,))]),
    "vocabulary": (with_vocabulary, [tf.constant(["b", "unknown"])], None),
    "lora": (lambda: lookup(layers.Embedding(NUM_ROWS, 4, lora_rank=2)), [IDS], None),
    "mixed precision": (lambda: lookup(layers.Embedding(NUM_ROWS, 4, dtype="mixed_bfloat16")), [IDS], None),
}
CASES = [f"{name}, {dtype}" for name in USES for dtype in ("float32", "float16", "int8")]


@pytest.mark.parametrize(
    "case",
    short(["tied, float16"], CASES),
)
def test_uses_of_a_table(tmp_path, case):
    name, dtype = case.split(", ")
    build, arguments, signature = USES[name]
    arguments = tf.nest.map_structure(ops.convert_to_tensor, arguments)
    model = build()
    model(*arguments)
    for seed, weight in enumerate(model.weights):
        weight.assign(keras.random.normal(weight.shape, seed=seed))
    save(model, tmp_path / "run")
    served = export(build, tmp_path / "run", tmp_path / "1", table_dtype=dtype, input_signature=signature)
    (table,) = (weight for weight in model.weights if weight.name == "embeddings")
    table.assign(rounded(table.numpy(), dtype))
    actual, expected = (tf.cast(function(*arguments), tf.float32) for function in (served.serve, model))
    np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-5)  # Sums of four float32 products below 10.


@pytest.mark.full
@pytest.mark.parametrize("dtype", ["mixed_float16", "float32"])
def test_ragged_lookups_decode_only_their_rows(tmp_path, dtype):
    def build():
        ids, table = keras.Input((3,), dtype="int64", name="ids"), layers.Embedding(NUM_ROWS, 4, dtype=dtype)
        lists = layers.Lambda(lambda x: tf.RaggedTensor.from_tensor(x, padding=0), output_shape=(None,))(ids)
        sums = layers.Lambda(lambda rows: tf.reduce_sum(rows, 1), output_shape=(4,))(table(lists))
        return keras.Model(ids, sums + ops.sum(table(ids), 1))

    save(build(), tmp_path / "run")
    export(build, tmp_path / "run", tmp_path / "1", table_dtype="int8")
    (served,) = served_by_plain_tensorflow([tmp_path / "1"], {"ids": LISTS.to_tensor().numpy()})
    assert served["largest_floats"] == NUM_ROWS  # The scales.


@pytest.mark.full
@pytest.mark.parametrize("num_ids", [0, 1, 300])
@small_partitions(16)
def test_a_dynamic_table_exports_only_its_ids_whatever_the_capacity(tmp_path, num_ids):
    model, ids = lookup(DynamicEmbedding(NUM_ROWS, 64)), (np.arange(400) - 200) * 2**55
    model.compile("sgd", "mse")
    if num_ids:
        model.train_on_batch(ids[:num_ids], np.ones((num_ids, 64)))
    model.layers[0].fallback.assign(np.arange(64))
    save(model, tmp_path / "run")
    served = export(lambda: lookup(DynamicEmbedding(5, 64, min_count=3)), tmp_path / "run", tmp_path / "1")
    np.testing.assert_array_equal(served.serve(ids), model(ids))
    assert served.serve(ids[:0]).shape == (0, 64)
    assert served.tables[0]["rows"].shape == (model.layers[0].statistics()["occupied"], 64) == (num_ids, 64)


def test_tables_of_a_function_are_never_allocated(tmp_path):
    built = []

    def build():
        built.append(keras.Sequential([lookup(DynamicEmbedding(NUM_ROWS, 4)), layers.Dense(1)]))
        built[-1].compile("adam", "mse")
        return built[-1]

    save(build(), tmp_path / "run")
    export(build, tmp_path / "run", tmp_path / "1")
    allocated = [
        [bool(compat.stored(v).is_initialized()) for v in one.weights if v.shape[0] == NUM_ROWS]
        for one in built
    ]
    assert allocated == [[True, True], [False, False]]
