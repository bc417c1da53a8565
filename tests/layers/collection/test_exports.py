"""Exports and Keras' own files keep each row of a collection with its table."""

import keras
import numpy as np
import pytest

from tests.checkpoint.export.programs import export, served_by_plain_tensorflow
from tests.layers.collection import programs
from tests.layers.collection.saved_models import (
    FIXED,
    TABLES,
    assert_loaded,
    build,
    expected,
    filled,
    request,
    save,
)
from tests.layers.collection.test_checkpoints import limits as limits
from tests.layers.collection.test_checkpoints import saved as saved
from tests.layers.collection.test_checkpoints import saved_layers as saved_layers
from tfdist_ext.checkpoint import export_model
from tfdist_ext.errors import CheckpointMismatchError


@pytest.mark.full
def test_a_serving_model_has_some_of_the_tables(saved, tmp_path):
    sizes = {"raw_d": 1, "d": 130, "raw_c": 1, "b": 300}
    served = export(lambda: build(sizes), saved, tmp_path / "1", table_dtype="float16")
    np.testing.assert_array_equal(served.serve(request(sizes)), expected(sizes, TABLES))
    assert sorted(table["rows"].shape[0] for table in served.tables) == [30, 430]


@pytest.mark.full
def test_plain_tensorflow_serves_every_dtype(saved, tmp_path):
    dtypes, model = [None, "float32", "float16", "int8"], filled()
    for dtype in dtypes:
        export_model(build if dtype else model, saved, tmp_path / str(dtype), table_dtype=dtype)
    model.export(tmp_path / "keras", verbose=False)
    predicted, ids = (
        model.predict(request(TABLES), verbose=0),
        request(TABLES),
    )
    folders = [tmp_path / str(name) for name in (*dtypes, "keras")]
    for folder, served in zip(folders, served_by_plain_tensorflow(folders, ids), strict=True):
        # Half a step of int8 is 1/254 of a row's largest value, which exceeds the others by at most 2.
        error = (folder.name == "int8") / 254
        for loader in ("python", "session"):
            np.testing.assert_allclose(served[loader], predicted, rtol=error, atol=2 * error)


@pytest.mark.full
@pytest.mark.parametrize("used", [[], ["raw_b"]], ids=str)
def test_tables_without_ids(tmp_path, used):
    model = build(sizes := {"raw_a": 9, "raw_b": 40, "raw_c": 9})
    for name in used:
        model.layers[-1].assign(name, [5], [[1, 2, 3]])
    served = export(model, save(model, tmp_path / "run"), tmp_path / "1", table_dtype="float16")
    np.testing.assert_array_equal(served.serve(request(sizes)), model(request(sizes)))


@pytest.mark.full
def test_only_fixed_tables_are_exported_between_layers_and_collections(saved, saved_layers, tmp_path):
    for folder, as_layers, message in (
        (saved, True, "56-bit"),
        (saved_layers, False, "by a `DynamicEmbedding`"),
    ):
        served = export(build(FIXED, as_layers=as_layers), folder, tmp_path / str(as_layers))
        np.testing.assert_array_equal(served.serve(request(FIXED)), expected(FIXED, FIXED))
        with pytest.raises(CheckpointMismatchError, match=message):
            export_model(build(as_layers=as_layers), folder, tmp_path / "raw")


@pytest.mark.full
@pytest.mark.usefixtures("float64")
def test_a_subclassed_model_with_every_kind_of_feature(tmp_path):
    model, data = programs.Ranker(), programs.dataset()
    model.compile("adagrad", "mse")
    model.fit(data, epochs=2, shuffle=False, verbose=0)
    served = export(
        programs.Ranker, save(model, tmp_path / "run"), tmp_path / "1", input_signature=data.element_spec[:1]
    )
    found = np.concatenate([served.serve(features) for features, _ in data])
    np.testing.assert_allclose(
        found, model.predict(data, verbose=0), rtol=0, atol=1e-12
    )  # The order of sums.


@pytest.mark.full
def test_other_tables_are_not_exported(saved, tmp_path):
    with pytest.raises(
        CheckpointMismatchError, match=r"features/cc/embeddings \(not in.*features/b/embeddings \(300"
    ):
        export_model(build({"b": 130, "cc": 7, "d": 300}), saved, tmp_path / "1")


@pytest.mark.full
@pytest.mark.parametrize("table", ["c", "raw_c"])
def test_a_value_beyond_the_dtype_names_its_table_and_id(tmp_path, table):
    (model := build()).layers[-1].assign(table, [4], [[0, 1e6, 0]])
    with pytest.raises(
        ValueError, match=f"`features/{table}` cannot be exported as float16: the row of ID 4 "
    ):
        export_model(model, save(model, tmp_path / "run"), tmp_path / "1", table_dtype="float16")


def test_keras_files_load_only_into_the_same_tables(tmp_path):
    model, whole, weights = filled(), tmp_path / "model.keras", tmp_path / "model.weights.h5"
    model.save(whole)
    model.save_weights(weights)
    assert_loaded(keras.saving.load_model(whole), TABLES)
    (model := build()).load_weights(weights)
    assert_loaded(model, TABLES)
    for path, changes in ((whole, {"b": 130, "d": 300}), (weights, {"raw_b": 70, "raw_d": 100})):
        with pytest.raises(ValueError, match=f"tables of `features` differ.*'{min(changes)}'"):
            build(TABLES | changes).load_weights(path)
