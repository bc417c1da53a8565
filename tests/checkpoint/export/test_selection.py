"""Which checkpoint and which weights `export_model` exports, and what it leaves behind when it fails."""

import errno
import os
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers

from tests.checkpoint.export.programs import NUM_ROWS, export, save
from tfdist_ext._src.checkpoint.export import bundle
from tfdist_ext._src.checkpoint.format.directory import CheckpointDirectory
from tfdist_ext.checkpoint import export_model
from tfdist_ext.errors import CheckpointCorruptError, CheckpointError, CheckpointMismatchError
from tfdist_ext.layers import DynamicEmbedding

IDS = np.arange(NUM_ROWS)


def network(value=0.0, rows=NUM_ROWS, name="table", top=()):
    table = layers.Embedding(rows, 4, keras.initializers.Constant(value), name=name)
    return keras.Sequential([keras.Input((), dtype="int64"), table, *top])


@pytest.fixture
def run(tmp_path):
    """Has steps 1 and 2, in which every value of the table is the step."""
    for step in (1, 2):
        save(network(step), tmp_path / "run", step)
    return tmp_path / "run"


def damage(run, step):
    """Changes a value in the middle of the table, which only reading it reveals."""
    (record,) = (one for one in CheckpointDirectory(str(run)).records() if one.step == step)
    value = np.full(4, step, "float32").tobytes()
    for name in (name for name in os.listdir(record.path) if ".data-" in name):
        with open(os.path.join(record.path, name), "r+b") as file:
            if (position := file.read().rfind(value)) >= 0:
                file.seek(position)
                file.write(b"\1")


def test_the_newest_intact_checkpoint_is_exported(run, tmp_path, caplog):
    assert export_model(network, run, tmp_path / "served/a") == 2
    assert export_model(network, f"file://{run}", tmp_path / "served/b", step=1) == 1
    damage(run, 2)
    assert (export(network, run, tmp_path / "served/c").serve(IDS).numpy() == 1).all()
    assert "Skipping unusable checkpoint" in caplog.text
    damage(run, 1)
    with pytest.raises(CheckpointCorruptError):
        export_model(network, run, tmp_path / "served/d")
    assert sorted(os.listdir(tmp_path / "served")) == ["a", "b", "c"]


@pytest.mark.full
def test_a_checkpoint_in_an_object_store(tmp_path):
    url = f"memory://{tmp_path.name}/run"
    save(network(3), url)
    assert (export(network, url, tmp_path / "1").serve(IDS).numpy() == 3).all()


@pytest.mark.full
def test_a_full_disk_is_not_taken_for_damage_and_nothing_appears(run, tmp_path):
    def fail(*_):
        assert not (tmp_path / "served/1").exists()
        raise OSError(errno.ENOSPC, "No space left on device")

    with mock.patch.object(bundle.BundleWriter, "finish", side_effect=fail) as finish:
        with pytest.raises(OSError, match="No space"):
            export_model(network, run, tmp_path / "served/1")
    assert finish.call_count == 1
    assert os.listdir(tmp_path / "served") == []


@pytest.mark.parametrize(
    ("value", "dtype", "message"),
    [(7e4, "float16", "contains 70000. Pass a `table_dtype`"), (np.inf, "int8", "contains inf. If training")],
)
def test_values_that_do_not_fit_are_an_error_without_fallback(run, tmp_path, value, dtype, message):
    model = network()
    rows = model.get_weights()[0]
    rows[600, 2] = value
    model.set_weights([rows])
    save(model, run, 3)
    with pytest.raises(
        ValueError, match=f"table/embeddings` cannot be exported as {dtype}.* ID 600 {message}"
    ):
        export(network, run, tmp_path / "1", table_dtype=dtype)
    np.testing.assert_array_equal(export(network, run, tmp_path / "1").serve(IDS), rows)


@pytest.mark.full
@pytest.mark.parametrize(("position", "name"), [(0, "table/embeddings"), (1, "top/kernel")])
def test_a_diverged_model_is_not_exported(run, tmp_path, position, name):
    model = network(top=[layers.Dense(1, name="top")])
    model.weights[position].value[3, 0].assign(np.nan)
    save(model, run, 3)
    with pytest.raises(
        FloatingPointError, match=f"Step 3 was not exported, because .*{name}` contains NaN"
    ) as raised:
        export_model(model, run, tmp_path / "1")
    assert raised.value.__context__ is None
    assert not (tmp_path / "1").exists()


class Shift(keras.Layer):
    def __init__(self, value):
        super().__init__()
        self.shift = tf.Variable(value)

    def call(self, x):
        return x + self.shift


def test_a_model_keeps_its_own_weights(tmp_path):
    def build(value):
        model = network(value, top=[layers.Normalization(), Shift(value), layers.Dense(2)])
        model.layers[1].adapt(np.random.default_rng(int(value)).normal(size=(9, 4)))
        return model

    saved, model = save(build(1.0), tmp_path / "run"), build(2.0)
    before = model(IDS)
    np.testing.assert_allclose(
        export(model, tmp_path / "run", tmp_path / "1").serve(IDS), saved(IDS), atol=1e-6
    )
    np.testing.assert_array_equal(model(IDS), before)


@pytest.mark.full
def test_a_renamed_part_of_the_saved_model(tmp_path):
    save(network(5, top=[layers.Dense(1, name="head")]), tmp_path / "run")
    served = export(
        lambda: network(name="items"), tmp_path / "run", tmp_path / "1", rename={"table": "items"}
    )
    assert (served.serve(IDS).numpy() == 5).all()


@pytest.mark.full
def test_a_lora_adapter_is_merged(tmp_path):
    model = network(1)
    model.layers[0].enable_lora(2, b_initializer="ones")
    save(model, tmp_path / "run")
    np.testing.assert_allclose(
        export(network, tmp_path / "run", tmp_path / "1").serve(IDS), model(IDS), atol=1e-6
    )


@pytest.mark.full
def test_a_changed_vocabulary_is_an_error_but_a_new_one_is_not(run, tmp_path):
    def build(words=("a", "b")):
        lookup = layers.StringLookup(vocabulary=list(words), name="words")
        return keras.Sequential([keras.Input((), dtype="string"), lookup, network().layers[0]])

    assert (export(build, run, tmp_path / "1").serve(["a"]).numpy() == 2).all()
    save(build(), run, 3)
    with pytest.raises(CheckpointMismatchError, match="vocabulary of `words` differs"):
        export(lambda: build(("b", "a")), run, tmp_path / "2")


@pytest.mark.full
def test_an_adapted_vocabulary_that_the_checkpoint_lacks_is_an_error(run, tmp_path):
    def build():
        (lookup := layers.StringLookup(name="words")).adapt(["a", "b", "b"])
        return keras.Sequential([keras.Input((), dtype="string"), lookup, network().layers[0]])

    with pytest.raises(
        CheckpointMismatchError, match="no vocabulary or boundaries for `words`.*`vocabulary`"
    ):
        export(build, run, tmp_path / "1")
    assert not (tmp_path / "1").exists()


class Subclassed(keras.Model):
    def __init__(self):
        super().__init__()
        self.table = layers.Embedding(NUM_ROWS, 4, name="table")

    def call(self, ids):
        return self.table(ids)


def called_on_data():
    (model := Subclassed())(IDS)
    return model


def dynamic():
    return keras.Sequential([keras.Input((), dtype="int64"), DynamicEmbedding(NUM_ROWS, 4, name="table")])


def test_errors(run, tmp_path):
    signature = [tf.TensorSpec([None], "int64")]
    for kind, message, changes in [
        (CheckpointMismatchError, "700 rows in the checkpoint, 9 in the model", {"model": network(rows=9)}),
        (
            CheckpointMismatchError,
            r"new/bias \(not in the",
            {"model": network(top=[layers.Dense(1, name="new")])},
        ),
        (CheckpointMismatchError, "table/ids", {"model": dynamic}),
        (CheckpointError, "no checkpoint in", {"directory": tmp_path / "nothing"}),
        (CheckpointError, r"available steps: \[1, 2\]", {"step": 5}),
        (FileExistsError, "new directory", {"destination": run}),
        (ValueError, "local or mounted", {"destination": "memory://served/1"}),
        (ValueError, "`table_dtype` must be one of", {"table_dtype": "int4"}),
        (ValueError, "Pass `input_signature`", {"model": Subclassed}),
        (ValueError, "pass `input_signature` instead", {"model": called_on_data}),
        (ValueError, "is not built", {"model": Subclassed(), "input_signature": signature}),
        (TypeError, "must be a list", {"input_signature": signature[0]}),
        (TypeError, "must consist of", {"input_signature": ["int64"]}),
        (TypeError, "must return a Keras model", {"model": lambda: None}),
        (TypeError, "or a function that creates one", {"model": "model.keras"}),
    ]:
        with pytest.raises(kind, match=message):
            export(**{"model": network, "directory": run, "destination": tmp_path / "1", **changes})
    assert os.listdir(tmp_path) == ["run"]
