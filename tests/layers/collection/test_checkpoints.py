"""Checkpoints and warm starts address the tables of a collection by name. Values are copied, so they are exact."""

import collections
import json
import shutil
from unittest import mock

import fsspec
import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.checkpoint.test_evaluator import become_evaluator
from tests.layers.collection import saved_models
from tests.layers.collection.saved_models import (
    CHANGED,
    FIXED,
    RAW_IDS,
    TABLES,
    assert_loaded,
    build,
    filled,
    manager_of,
    save,
)
from tests.layers.embeddings.test_checkpoints import run as run
from tests.layers.embeddings.test_evaluator import num_on_disk
from tests.support.tiers import short
from tfdist_ext._src.checkpoint.format.bundle_index import StoredSlice
from tfdist_ext._src.checkpoint.state import model_settings
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext._src.sharding.dynamic import keys
from tfdist_ext._src.sharding.dynamic.table import tables_among
from tfdist_ext._src.tools.launch.commands import inspect
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState, warm_start
from tfdist_ext.errors import CheckpointMismatchError
from tfdist_ext.layers import EmbeddingCollection, TableConfig
from tfdist_ext.optimizers import RowWiseAdagrad

JOBS = {
    "one device": {"where": "one device"},
    "2 workers": {},
    "3 workers": {"num_workers": 3},
    "2 devices each": {"devices": 2},
    "shard_weights": {"shard_weights": True},
    "shard_optimizer": {"shard_optimizer": True},
    "ps": {"where": "ps"},
}


@pytest.fixture(autouse=True)
def limits():
    with saved_models.limits():
        yield


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    with saved_models.limits():
        return save(filled(), tmp_path_factory.mktemp("collection"))


@pytest.fixture(scope="module")
def saved_layers(tmp_path_factory):
    with saved_models.limits():
        return save(filled(as_layers=True), tmp_path_factory.mktemp("layers"))


@pytest.fixture
def copy(saved, tmp_path):
    return str(shutil.copytree(saved, tmp_path / "run"))


@pytest.mark.parametrize("job", short(["one device"], JOBS))
def test_any_job_resumes_and_extends_the_chain(run, copy, job):
    results = run(saved_models.resumes_and_saves, folder=copy, **JOBS[job])
    assert len(open_directory(copy).newest_first()[0].bases) == 2
    original = filled()
    for values in results:
        np.testing.assert_equal(
            values, [v.numpy() for v in (*original.weights, *original.optimizer.variables)]
        )
    saved_models.warm_starts([copy], "one device")


@pytest.mark.parametrize("job", short(["one device"], JOBS))
def test_any_job_starts_changed_tables_from_a_collection_or_from_layers(run, saved, saved_layers, job):
    run(saved_models.warm_starts, folders=[saved, saved_layers], **JOBS[job])


@pytest.mark.full
@pytest.mark.parametrize("optimizer, sizes", [(RowWiseAdagrad, TABLES), (keras.optimizers.Adafactor, FIXED)])
def test_training_resumes_exactly(tmp_path, optimizer, sizes):
    ids = {
        f"{name}_id": np.arange(96) * 5 % min(size + 9 * name.startswith("raw"), 31)
        for name, size in sizes.items()
    }

    def train(folder, epochs):
        model = build(sizes, optimizer=optimizer(0.1))
        data = tf.data.Dataset.from_tensor_slices((ids, np.full((96, 3 * len(sizes)), 2.0))).batch(16)
        state = TrainingState(model, data)
        callback = TrainingCheckpointManager(state, tmp_path / folder, incremental=True).keras_callback()
        model.fit(state.dataset, epochs=epochs, shuffle=False, verbose=0, callbacks=[callback])
        return [variable.numpy() for variable in (*model.weights, *model.optimizer.variables)]

    train("resumed", 1)
    np.testing.assert_equal(train("resumed", 2), train("whole", 2))


@pytest.mark.parametrize(
    "changes, message",
    [
        (
            {"b": 130, "d": 300},
            r"features/b/embeddings\): float32\[300, 3\] in the checkpoint, float32\[130, 3\]",
        ),
        (
            {"c": 0, "cc": 7},
            r"(?s)only in the checkpoint: \S+ \(features/c/emb.*program: \S+ \(features/cc/emb",
        ),
        ({"raw_c": 0, "raw_cc": 20}, r"only in the program: \S+ \(features/raw_cc/ids\)"),
        ({"raw_b": 70, "raw_d": 100}, r"features/raw_b/ids\): int64\[102, 3\] in the checkpoint"),
    ],
    ids=["swapped", "renamed", "raw renamed", "raw swapped"],
)
def test_other_tables_with_as_many_rows_do_not_resume(copy, changes, message):
    model = build({name: size for name, size in (TABLES | changes).items() if size})
    before = model.get_weights()
    with pytest.raises(CheckpointMismatchError, match=message):
        manager_of(model, copy).restore_or_initialize()
    np.testing.assert_equal(model.get_weights(), before)


def test_allow_missing_adds_and_removes_tables_while_a_raw_one_grows(copy):
    sizes = CHANGED | {"b": 300}
    for step, allowed in ((3, ["features/a", "features/d", "*/raw_[ad]"]), (4, [])):
        manager = manager_of(model := build(sizes), copy, allowed)
        assert manager.restore_or_initialize().step == step - 1
        assert_loaded(model, sizes)
        manager.save(step)
    assert [one["occupied"] for one in model.layers[-1].statistics().values()] == [0, 15, 15]


@pytest.mark.full
def test_a_renamed_collection_resumes_with_a_warning(copy):
    restored = manager_of(model := build(name="other"), copy).restore_or_initialize()
    assert "`other` from `features`" in restored.notes[0]
    assert_loaded(model, TABLES)


@pytest.mark.full
@pytest.mark.parametrize("sizes", [TABLES, {"a": 50, **TABLES, "cc": 9, "raw_a": 16}], ids=["same", "more"])
def test_an_evaluator_keeps_the_tables_on_disk(monkeypatch, saved, sizes):
    with become_evaluator(monkeypatch).scope():
        model = build(sizes)
    state = TrainingState(model, allow_missing=[f"features/{name}" for name in sizes.keys() - TABLES.keys()])
    TrainingCheckpointManager(state, saved).restore_or_initialize()
    assert_loaded(model, sizes, slots=False)
    assert num_on_disk(model) == 4


@pytest.mark.full
def test_a_warm_start_reports_freezes_and_excludes_tables(saved):
    sizes = TABLES | {"a": 5, "b": 100, "raw_b": 50}
    model = build(sizes, frozen=["b", "raw_d"])
    report = warm_start(model, saved, exclude=["features/c", "*/raw_c"], slots=True)
    assert_loaded(model, sizes, {name: TABLES[name] for name in ("b", "d", "raw_b", "raw_d")})
    assert report.resized["features/b/embeddings"] == (300, 100)
    assert report.initialized["features/a/embeddings"] == "not in the checkpoint"
    assert "features/d/embeddings/accumulator" in report.loaded and "features/c/embeddings" in report.unused
    assert report.warnings == ()


@pytest.mark.full
def test_rename_exchanges_tables_of_a_model_in_use(tmp_path):
    model = build({"b": 9, "c": 9, "raw_b": 9, "raw_c": 9})
    for name in ("b", "raw_b"):
        model.layers[-1].assign(name, [5], [[7, 7, 7]])
    ids = dict.fromkeys(model.input, np.array([5]))
    assert model(ids).numpy()[0, ::3].tolist() == [7, 1, 7, 0]
    warm_start(model, save(model, tmp_path), rename={"b": "c", "c": "b", "raw_b": "raw_c", "raw_c": "raw_b"})
    assert model(ids).numpy()[0, ::3].tolist() == [1, 7, 0, 7]


def test_layers_load_the_fixed_tables_of_a_collection(saved):
    report = warm_start(model := build(CHANGED, as_layers=True), saved, slots=True)
    assert_loaded(model, CHANGED, FIXED)
    assert "only an `EmbeddingCollection`" in report.initialized["raw_c/embeddings"]


@pytest.mark.full
def test_fixed_rows_and_raw_ids_do_not_load_into_each_other(saved, saved_layers):
    for folder in (saved, saved_layers):
        model = build(sizes := {"b": 300, "x": 20, "raw_x": 7})
        warm_start(model, folder, rename={"raw_c": "x", "c": "raw_x"})
        assert_loaded(model, sizes, slots=False)


@pytest.mark.full
def test_large_ids_with_one_key_in_a_collection_keep_one_row(tmp_path, caplog):
    (twin,) = keys.ids_in_stack(keys.stacked_keys(tf.constant([2**62]), tf.constant(0, tf.int64)).numpy())
    old = filled(sizes := {"b": 9, "raw_c": 20}, as_layers=True)
    old.get_layer("raw_c").assign([twin], saved_models.vectors("raw_c", [2**62]))
    warm_start(model := build(sizes), save(old, tmp_path))
    assert_loaded(model, sizes, slots=False)
    assert model.layers[-1].statistics()["raw_c"]["occupied"] == len(RAW_IDS)
    assert "1 of the 16 saved IDs" in caplog.text


@pytest.mark.full
def test_towers_with_equally_named_tables_keep_their_own(tmp_path):
    def towers(as_layers):
        ids, parts = (
            keras.Input((), dtype="int64"),
            [build({"b": 9, "c": 9}, as_layers=as_layers) for _ in "12"],
        )
        parts = [keras.Model(one.input, one.output, name=name) for one, name in zip(parts, "qk", strict=True)]
        joined = keras.ops.concatenate([one({"b_id": ids, "c_id": ids}) for one in parts], 1)
        return keras.Model(ids, keras.layers.Dense(12)(keras.layers.Dense(12)(joined)))

    old, new, random = towers(True), towers(False), np.random.default_rng(0)
    old.set_weights([random.random(weight.shape) for weight in old.weights])
    assert not warm_start(new, save(old, tmp_path)).initialized
    np.testing.assert_array_equal(new(np.arange(9)), old(np.arange(9)))
    with pytest.raises(CheckpointMismatchError, match="No variable of the model can be loaded"):
        warm_start(build({"b": 9}), tmp_path)
    report = warm_start(build({"x": 9}), tmp_path, rename={"q/b": "x"})
    assert (report.loaded, report.warnings) == (("features/x/embeddings",), ())
    (warning,) = warm_start(build({"x": 9}), tmp_path, rename={"b": "x", "k/b": ""}).warnings
    assert "`features/x` from `q/x`" in warning


@pytest.mark.full
@pytest.mark.usefixtures("float64")
@pytest.mark.parametrize("optimizer", [RowWiseAdagrad, keras.optimizers.Adam])
def test_training_continues_as_it_would_with_a_layer_per_table(tmp_path, optimizer):
    def train(model, seed):
        random = np.random.default_rng(seed)
        for _ in range(3):  # Keras' layer would square the gradients of repeated IDs separately.
            ids = {f"{name}_id": random.permutation(min(size, 15))[:6] for name, size in TABLES.items()}
            model.train_on_batch(ids, random.random((6, 18)))
        return model(saved_models.request(TABLES))

    old, new = (build(as_layers=as_layers, optimizer=optimizer(0.1)) for as_layers in (True, False))
    train(old, 0)
    assert not warm_start(new, save(old, tmp_path), slots=True).initialized
    np.testing.assert_allclose(
        train(new, 1), train(old, 1), rtol=0, atol=1e-12
    )  # Only the order of sums differs.


@pytest.mark.parametrize(
    "count, prefix", [(20, "t"), *(pytest.param(260, p, marks=pytest.mark.full) for p in ("t", "raw"))]
)
def test_many_tables_read_each_slice_once(tmp_path, count, prefix):
    sizes = {f"{prefix}{number}": 15 for number in range(count)}
    folder, model = save(filled(sizes), tmp_path), build({prefix: 3, **sizes})
    with mock.patch.object(StoredSlice, "read", autospec=True, side_effect=StoredSlice.read) as read:
        warm_start(model, folder, slots=True)
    assert max(collections.Counter(call.args[0][:2] for call in read.call_args_list).values()) == 1
    assert_loaded(model, {prefix: 3, **sizes}, sizes)


@pytest.mark.parametrize("as_matrix", [False, True])
def test_a_changed_vocabulary_withholds_the_tables_that_it_can_reach(tmp_path, as_matrix):
    def network(tokens):
        ids = keras.Input((1,), dtype="int64")
        found = {"word": keras.layers.IntegerLookup(vocabulary=tokens, name="lookup")(ids), "user": ids}
        tables = {"words": TableConfig(9, 2), "users": TableConfig(9, 2)}
        layer = EmbeddingCollection(tables, {"word": "words", "user": "users"}, concatenate=True, name="f")
        rows = layer(keras.ops.concatenate(list(found.values()), 1) if as_matrix else found)
        return keras.Model(ids, keras.layers.Dense(1, name="head")(rows))

    report = warm_start(network([2, 1]), save(network([1, 2]), tmp_path))
    assert set(report.initialized) == {"f/words/embeddings", *["f/users/embeddings"] * as_matrix}


def test_a_stock_checkpoint_provides_layers_but_no_stacks(tmp_path):
    for name in ("layers", "stack"):
        root = tf.train.Checkpoint(model=filled(FIXED, as_layers=name == "layers"))
        tf.train.CheckpointManager(root, tmp_path / name, 1).save()
    model = build(sizes := FIXED | {"b": 130, "d": 300})
    with pytest.raises(CheckpointMismatchError, match="does not record the tables of `features`"):
        manager_of(model, tmp_path / "stack").restore_or_initialize()
    with pytest.raises(CheckpointMismatchError, match="does not record the tables"):
        warm_start(model, tmp_path / "stack")
    warm_start(model, tmp_path / "layers", slots=True)
    assert_loaded(model, sizes)


def test_the_settings_of_a_model_include_its_tables_and_features():
    def changes(sizes):
        before = model_settings.of_model(build({"b": 3, "c": 4, "raw_b": 5}))
        return [one.split()[0] for one in model_settings.of_model(build(sizes)).changes_since(before)]

    assert changes({"b": 4, "c": 3, "raw_b": 5}) == ["features.tables"]
    assert changes({"c": 4, "b": 3, "raw_b": 5}) == ["features.features"]
    assert changes({"b": 3, "c": 4, "raw_b": 50}) == []


@pytest.mark.full
def test_an_edit_is_identified_by_its_table_and_not_by_its_position():
    def digest(table, *others):
        model = build(dict.fromkeys([table, *others], 9))
        model.layers[-1].assign(table, [5], [[7, 7, 7]])
        return tables_among(model.weights)[0].journal.edits[0].digest

    assert digest("raw_b", "raw_a") == digest("raw_b") != digest("raw_a")


def test_inspect_lists_the_tables(saved, capsys):
    assert inspect.main([saved, "--step", "2"]) == 0
    assert "features/raw_c  20 rows for raw IDs, from row 102 of " in capsys.readouterr().out
    store = fsspec.filesystem("memory")
    store.put(saved, "/collection", recursive=True)
    assert inspect.main(["memory://collection", "--step", "2", "--json"]) == 0
    store.rm("/collection", recursive=True)
    tables = json.loads(capsys.readouterr().out)["checkpoints"][0]["tables"]
    assert {t["name"]: t["rows"] for t in tables if not t["raw_ids"]} == {
        f"features/{n}": s for n, s in FIXED.items()
    }
