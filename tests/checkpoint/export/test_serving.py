"""Plain TensorFlow serves the exports of every kind of job, which are ready when they have loaded."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.checkpoint.export import programs
from tests.layers.dynamic import programs as dynamic
from tests.layers.embeddings.test_checkpoints import run as run
from tfdist_ext.checkpoint import export_model
from tfdist_ext.layers import DynamicEmbedding

pytestmark = pytest.mark.usefixtures("float64")


@pytest.mark.full
@pytest.mark.parametrize("where", ["one device", "workers", "ps"])
def test_exports_of_a_training_job(run, tmp_path, where):
    chief, *others = run(programs.train_and_export, folder=str(tmp_path), where=where)
    assert [result["step"] for result in (chief, *others)] == [8] + [None] * len(others)
    np.testing.assert_array_equal(chief["after"], chief["before"])
    folders = [tmp_path / name for name in ("trained", "keras", "int8")]
    trained, of_keras, int8 = programs.served_by_plain_tensorflow(folders, programs.examples(1)[0])
    for loader in ("python", "session"):
        for served in (trained, of_keras):  # Only the order of sums differs in float64.
            np.testing.assert_allclose(served[loader], chief["before"], rtol=0, atol=1e-12)
        # `test_tables.py` bounds the error of each row. These are a few hundredths of the outputs' range.
        np.testing.assert_allclose(int8[loader], chief["before"], rtol=0, atol=0.02 * np.ptp(chief["before"]))
    # Before any request, each hash table has its IDs and a version. The third is that of the candidates.
    assert len(of_keras["indexed"]) == 3 and min(of_keras["indexed"]) > 1
    assert {count + 1 for count in chief["occupied"]} <= set(of_keras["indexed"])
    assert trained["indexed"] == int8["indexed"] == []
    # A request decodes only its rows.
    assert int8["largest_floats"] < programs.NUM_ROWS * programs.WIDTH <= trained["largest_floats"]


SIGNATURE = [
    {
        "ids": tf.TensorSpec([None, 3], "int64"),
        "words": tf.RaggedTensorSpec([None, None], "string"),
        "weights": tf.RaggedTensorSpec([None, None], "float64"),
    }
]


@dynamic.small_partitions()
def train_stacks(folder, sharded=True, **arguments):
    keras.config.set_floatx("float64")
    with tfdist_ext.MultiWorkerMirroredStrategy(**arguments).scope():
        model = dynamic.Stacks(shard_over_workers=sharded)
        model.compile("adagrad", "mse")
    model.fit(dynamic.dataset(), verbose=0, shuffle=False)
    programs.save(model, f"{folder}/checkpoints")
    export_model(model, f"{folder}/checkpoints", f"{folder}/trained", input_signature=SIGNATURE)
    return model.predict(dynamic.dataset(seed=1), verbose=0)


@pytest.mark.full
@pytest.mark.parametrize("options", [{"devices": 2}, {"sharded": False, "shard_weights": True}], ids=str)
def test_stacked_tables_of_a_subclassed_model(run, tmp_path, options):
    expected = run(train_stacks, folder=str(tmp_path), **options)[0]
    built = programs.export(
        dynamic.Stacks, tmp_path / "checkpoints", tmp_path / "1", input_signature=SIGNATURE
    )
    for served in (built, tf.saved_model.load(str(tmp_path / "trained"))):
        np.testing.assert_allclose(served.serve(dynamic.examples(seed=1)[0]), expected, rtol=0, atol=1e-12)


class InList(keras.Model):
    def __init__(self):
        super().__init__()
        self.tables = [DynamicEmbedding(9, 2), DynamicEmbedding(9, 2)]

    def call(self, ids):
        return self.tables[0](ids)


def test_exports_of_a_subclassed_model_are_ready_when_loaded(tmp_path):
    model, ids, signature = InList(), np.arange(6), [tf.TensorSpec([None], "int64", "ids")]
    model.tables[1].build()
    model(ids)
    model.tables[0].assign(ids[:5], np.full((5, 2), 127))
    model.export(tmp_path / "keras", verbose=False, input_signature=signature)
    programs.save(model, tmp_path / "run")
    export_model(model, tmp_path / "run", tmp_path / "int8", table_dtype="int8", input_signature=signature)
    served = programs.served_by_plain_tensorflow([tmp_path / "keras", tmp_path / "int8"], {"ids": ids})
    assert [one["indexed"] for one in served] == [[6], []]  # Five IDs and a version; no hash table.
    for one in served:
        assert one["session"] == one["python"] == [[127, 127]] * 5 + [[0, 0]]
