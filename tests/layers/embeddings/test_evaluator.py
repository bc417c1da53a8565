"""An evaluator serves large tables from disk, and loads them for every other use."""

import shutil
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.checkpoint.test_evaluator import become_evaluator
from tests.layers.embeddings import checkpoint_programs, programs
from tests.support.tiers import short
from tfdist_ext._src.sharding import disk_table, initial_values
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState
from tfdist_ext.layers import ShardedEmbedding

IDS, LABELS = np.array([[0, 999], [-1, 64], [64, 63]]), np.ones((3, 1), "float32")


@pytest.fixture(autouse=True)
def small_limits():
    with checkpoint_programs.small_limits():
        yield


def network(**options):
    keras.utils.set_random_seed(1)
    table = ShardedEmbedding(1000, 3, combiner="sum", name="table", **options)
    model = keras.Sequential([keras.Input((2,), dtype="int64"), table, keras.layers.Dense(1)])
    model.compile(keras.optimizers.Adagrad(0.5), "mse")
    return model


def transfer(original, model, folder):
    """Restores a checkpoint of `original` into `model`, and deletes the checkpoint."""
    manager = TrainingCheckpointManager(TrainingState(original, allow_missing=["input"]), folder)
    manager.save(1)
    manager.wait()
    TrainingCheckpointManager(TrainingState(model), folder).restore_or_initialize()
    shutil.rmtree(folder)


def num_on_disk(model):
    return sum(disk_table.on_disk(v) is not None for v in [*model.weights, *model.optimizer.variables])


def assert_same_predictions(model, original, inputs=IDS):
    np.testing.assert_array_equal(model.predict(inputs, verbose=0), original.predict(inputs, verbose=0))


@pytest.mark.full
@pytest.mark.parametrize("dtype", ["float32", "mixed_bfloat16", "bfloat16"])
def test_evaluation_loads_neither_tables_nor_slots(monkeypatch, tmp_path, dtype):
    original = network(dtype=dtype)
    original.optimizer.build(original.trainable_variables)
    with become_evaluator(monkeypatch).scope():
        model = network(dtype=dtype)
    if dtype != "bfloat16":  # Its initial rows cannot be generated separately.
        assert_same_predictions(model, original)
    for _ in range(2):
        original.train_on_batch(IDS, LABELS)
        transfer(original, model, tmp_path)
        assert_same_predictions(model, original)
        assert model.evaluate(IDS, LABELS, verbose=0) == original.evaluate(IDS, LABELS, verbose=0)
        for ids in (IDS, IDS[:0]):
            np.testing.assert_array_equal(model(ids), original(ids))
    with pytest.raises(tf.errors.InvalidArgumentError, match="table/embeddings` with 1000 rows"):
        model.predict(IDS + 1, verbose=0)
    assert num_on_disk(model) == 2
    np.testing.assert_equal(model.get_weights(), original.get_weights())


@pytest.mark.full
def test_a_subclassed_model_with_ragged_ids_and_no_strategy(monkeypatch, tmp_path):
    monkeypatch.setattr(initial_values, "LARGE_TABLE_BYTES", 0)
    original, data = programs.Ranker(), programs.dataset()
    original.compile("adam", "mse")
    original(next(iter(data))[0])
    original.optimizer.build(original.trainable_variables)
    become_evaluator(monkeypatch)
    model = programs.Ranker()
    model.compile("adam", "mse")
    model(next(iter(data))[0])
    transfer(original, model, tmp_path)
    assert model.evaluate(data, verbose=0) == original.evaluate(data, verbose=0)
    assert num_on_disk(model) == 5 + 5 * 2  # Five tables, and the slots of four and of the stock table.


def export(model, folder):
    model.export(folder / "export", verbose=False)
    assert b"PyFunc" not in (folder / "export/saved_model.pb").read_bytes()
    served = tf.saved_model.load(folder / "export")
    return served.serve(IDS).numpy()


def save(model, folder):
    model.save(folder / "model.keras")
    loaded = keras.models.load_model(folder / "model.keras")
    return [variable.numpy() for variable in [*loaded.weights, *loaded.optimizer.variables]]


def load_weights(model, folder):
    other = network()
    other.optimizer.build(other.trainable_variables)
    other.save_weights(folder / "other.weights.h5")
    model.load_weights(folder / "other.weights.h5")


def train(model, folder):
    return model.train_on_batch(IDS, LABELS)


def compile_with_xla(model, folder):
    model.jit_compile = True
    model.make_predict_function(force=True)


def checkpoint(model, folder):
    transfer(model, other := network(), folder)
    return other.get_weights()


def fill_the_disk(model, folder):
    with mock.patch.object(disk_table.tempfile, "TemporaryFile", side_effect=OSError("No space left")):
        transfer(network(), model, folder)


@pytest.mark.ci_cases("save")
@pytest.mark.parametrize(
    "use",
    short([export, save], [export, save, load_weights, train, compile_with_xla, checkpoint, fill_the_disk]),
)
def test_other_uses_equal_those_of_a_table_in_memory(monkeypatch, tmp_path, use):
    original = network()
    original.train_on_batch(IDS, LABELS)
    original.reset_metrics()
    with become_evaluator(monkeypatch).scope():
        model = network()
    monkeypatch.delenv("TF_CONFIG")
    transfer(original, model, tmp_path / "first")
    assert_same_predictions(model, original)
    assert num_on_disk(model) == 2
    np.testing.assert_equal(use(model, tmp_path), use(original, tmp_path))
    assert_same_predictions(model, original)
    original.train_on_batch(IDS, LABELS)
    transfer(original, model, tmp_path / "second")
    assert_same_predictions(model, original)
