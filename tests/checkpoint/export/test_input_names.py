"""The signature `serve_by_key` names its inputs after the keys of the model's dictionaries."""

import keras
import numpy as np
import pytest
import tensorflow as tf
from tensorflow.core.protobuf import saved_model_pb2

from tests.checkpoint.export import programs
from tfdist_ext._src.checkpoint.export import keyed_signature
from tfdist_ext.checkpoint import export_model

NUMBER = tf.TensorSpec([None], "float32")


class Digits(keras.Model):
    """Writes its inputs as the digits of one number, so that any mix-up shows."""

    def __init__(self):
        super().__init__()
        self.table = keras.layers.Embedding(3, 1, keras.initializers.Constant([[0], [1], [2]]), name="table")

    def call(self, x):
        first = self.table(x["User"])[:, 0]
        sums = tf.reduce_sum(x["words"], 1), tf.reduce_sum(tf.sparse.to_dense(x["tags"]), 1)
        rest = [x["item-id"], x["7d"], x["context"]["größe"], *x["context"]["clicks"], *sums]
        return sum(digit * 10.0 ** (7 - place) for place, digit in enumerate([first, *rest]))

    def compute_output_spec(self, x):
        return self.table(x["User"])[:, 0]


SIGNATURE = {
    "User": tf.TensorSpec([None], "int64"),
    "item-id": NUMBER,
    "7d": NUMBER,
    "context": {"größe": NUMBER, "clicks": [NUMBER, NUMBER]},
    "words": tf.RaggedTensorSpec([None, None], "float32"),
    "tags": tf.SparseTensorSpec([None, 2], "float32"),
}
REQUEST = {
    "User": [1],
    "item_id": [2.0],
    "input_7d": [3.0],
    "context_gr__e": [4.0],
    "context_clicks_0": [5.0],
    "context_clicks_1": [6.0],
    "words_values": [3.0, 4.0],
    "words_row_splits_0": [0, 2],
    "tags_indices": [[0, 1]],
    "tags_values": [8.0],
    "tags_dense_shape": [1, 2],
}


def test_inputs_are_served_by_key_and_by_their_released_names(tmp_path):
    model = Digits()
    model.table.build()
    model.built = True
    programs.save(model, tmp_path / "checkpoints")
    export_model(Digits, tmp_path / "checkpoints", tmp_path / "1", input_signature=[SIGNATURE])

    (graph,) = saved_model_pb2.SavedModel.FromString((tmp_path / "1/saved_model.pb").read_bytes()).meta_graphs
    assert set(graph.signature_def["serve_by_key"].inputs) == set(REQUEST)
    released = {"arguments_0", *(f"arguments_0_{number}" for number in range(1, len(REQUEST)))}
    for name in "serve", "serving_default":
        assert set(graph.signature_def[name].inputs) == released

    request = {
        k: tf.constant(v, "int64" if np.array(v).dtype == int else "float32") for k, v in REQUEST.items()
    }
    served = tf.saved_model.load(str(tmp_path / "1"))
    # The number is below 2**24, and so exact in float32.
    assert served.signatures["serve_by_key"](**request)["output_0"].numpy().tolist() == [12345678]


def test_several_arguments_are_numbered():
    function = keyed_signature.of(lambda features, weight: features["a"] - weight, [{"a": NUMBER}, NUMBER])
    assert [spec.name for spec in function.input_signature] == ["input_0_a", "input_1"]
    assert function([3.0], [1.0]).numpy().tolist() == [2]


def test_a_model_without_keys_gets_no_further_signature():
    assert keyed_signature.of(tf.add_n, [[NUMBER, NUMBER]]) is None


@pytest.mark.parametrize("other", ["a b", "A_b"])
def test_names_that_collide_are_reported(caplog, other):
    assert keyed_signature.of(len, [{"a": {"b": NUMBER}, other: NUMBER}]) is None
    assert "several inputs would be named `a_b`" in caplog.text
