"""Multi-hot pooling and ID checks of `ShardedEmbedding`, against hand arithmetic."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext.layers import ShardedEmbedding

pytestmark = pytest.mark.quick
FORMS = {"ragged": lambda x: x, "padded": lambda x: x.to_tensor(), "sparse": lambda x: x.to_sparse()}


def table(**options):
    return ShardedEmbedding(4, 1, weights=np.array([[7.0], [1], [10], [100]]), name="items", **options)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("combiner", "is_weighted", "expected"),
    [
        ("sum", False, [12, 0, 100]),
        ("mean", False, [4, 0, 100]),
        ("sum", True, [22, 0, 300]),
        ("mean", True, [5.5, 0, 100]),
    ],
)
def test_pooling(form, combiner, is_weighted, expected):
    ids, weights = (
        FORMS[form](tf.ragged.constant(x)) for x in ([[1, 2, 1], [], [3]], [[1.0, 2, 1], [], [3]])
    )
    layer = table(combiner=combiner, mask_zero=form == "padded")
    np.testing.assert_array_equal(layer(ids, weights if is_weighted else None)[:, 0], expected)


def test_only_the_last_ragged_axis_is_pooled():
    assert table(combiner="sum")(tf.ragged.constant([[[1, 2], [0]], []])).to_list() == [[[11], [7]], []]


def test_options_survive_saving_and_quantization(tmp_path):
    model = keras.Sequential(
        [keras.Input((2,), dtype="int32"), table(combiner="sum", shard_over_workers=True)]
    )
    model.save(tmp_path / "model.keras")
    loaded = keras.models.load_model(tmp_path / "model.keras")
    assert loaded.layers[0].shard_over_workers
    assert loaded(np.array([[1, 2]])).numpy().tolist() == [[11]]
    loaded.quantize("int8")
    np.testing.assert_allclose(loaded(np.array([[1, 2]])), [[11]], rtol=1e-2)


@pytest.mark.parametrize("bad", [4, -5, 2**40])
def test_an_invalid_id_is_named(bad):
    with pytest.raises(tf.errors.InvalidArgumentError, match=f"items/embeddings` with 4 rows.*{bad}"):
        table()(np.array([-4, 3, bad]))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: table(combiner="max"), "`combiner` must be"),
        (lambda: table(shard_over_workers=True, embeddings_regularizer="l2"), "read the whole table"),
        (lambda: table()(np.array([[1]]), np.ones((1, 1))), "require `combiner"),
        (lambda: table(combiner="sum")(np.array([1, 2])), "IDs must have shape"),
        (lambda: table(combiner="sum")(np.array([[1, 2]]), np.ones((1, 1))), "structure of the IDs"),
        (
            lambda: table(combiner="sum")(*map(tf.ragged.constant, ([[1], []], [[], [1.0]]))),
            "one entry for each",
        ),
    ],
)
def test_invalid_arguments(call, message):
    with pytest.raises((ValueError, tf.errors.InvalidArgumentError), match=message):
        call()
