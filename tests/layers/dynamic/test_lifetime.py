"""A dynamic table through restarts on other jobs, growth, warm starts, saving, export and the run report."""

import json
import shutil
import subprocess
import sys

import keras
import numpy as np
import pytest

import tfdist_ext
from tests.checkpoint.test_evaluator import become_evaluator
from tests.layers.dynamic import programs
from tests.layers.embeddings import checkpoint_programs
from tests.layers.embeddings.test_checkpoints import run as run
from tests.parameter_server.in_process import models
from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.sharding import disk_table
from tfdist_ext._src.sharding.dynamic import keys
from tfdist_ext._src.tools.launch.commands import report
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState, warm_start
from tfdist_ext.layers import DynamicEmbedding, ShardedEmbedding
from tfdist_ext.optimizers import RowWiseAdagrad

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("float64")]

IDS = (np.random.default_rng(0).integers(60, size=(96, 4)) + 3 * np.arange(96)[:, None]) * 2**50
ALL_IDS, LABELS = np.arange(400).reshape(100, 4) * 2**50, np.random.default_rng(1).random((96, 1))
JOBS = {
    "one device": {"where": "one device"},
    "2 workers": {"where": "workers"},
    "3 workers": {"where": "workers", "num_workers": 3},
    "2 workers of 2 devices": {"where": "workers", "devices": 2},
    "servers": {"where": "ps"},
    "3 shards": {"where": "ps", "num_shards": 3},
    "1 shard": {"where": "ps", "num_shards": 1},
}


@programs.small_partitions(16)
def network(where="one device", capacity=80, seed=1, width=3, kind=DynamicEmbedding, **options):
    keras.config.set_floatx("float64")
    strategy = tfdist_ext.MultiWorkerMirroredStrategy() if where == "workers" else None
    if where == "ps":
        strategy = models.strategy([1, 2], "bounded 0")
    if where == "workers":  # After another table, this one does not begin on the first worker.
        with strategy.scope():
            DynamicEmbedding(1, 1, shard_over_workers=True, name="earlier").build()
    keras.utils.set_random_seed(seed)
    with oracle.scope_of(strategy):
        options = {"min_count": 2, **options} if kind is DynamicEmbedding else options
        table = kind(capacity, width, combiner="sum", shard_over_workers=True, name="table", **options)
        model = keras.Sequential([keras.Input((4,), dtype="int64"), table, keras.layers.Dense(1, name="top")])
        model.compile(RowWiseAdagrad(0.1), "mse")
    return model


def fit(model, part=slice(None), **arguments):
    model.fit(oracle.batched((IDS[part], LABELS[part]), 6), verbose=0, shuffle=False, **arguments)
    return model


def facts_of(model):
    table = model.get_layer("table")
    return {"known": table.contains(ALL_IDS).numpy(), "outputs": model.predict(ALL_IDS, verbose=0)}


@checkpoint_programs.small_limits()
def train(folder, step=None, **options):
    """Trains an epoch of 16 steps, from a checkpoint if `step` is given."""
    state = TrainingState(network(**options), oracle.batched((IDS, LABELS), 6))
    manager = TrainingCheckpointManager(state, folder, save=EverySteps(12), stop_on_sigterm=False)
    manager.restore_or_initialize(step)
    state.model.fit(state.dataset, verbose=0, shuffle=False, callbacks=[manager.keras_callback()])
    values = checkpoint_programs.values_of(state)
    return {"values": values, **facts_of(state.model), **state.model.layers[0].statistics()}


@pytest.fixture(scope="module")
def trained(run, tmp_path_factory):
    folder = tmp_path_factory.mktemp("trained")
    expected = run(train, folder=str(folder), **JOBS["2 workers"])[0]
    assert expected["evictions"] > 0
    return folder, expected


def copy_of(trained, tmp_path):
    return str(shutil.copytree(trained[0], tmp_path / "copy"))


@pytest.mark.parametrize("job", short(["2 workers"], JOBS))
def test_resuming_on_any_job_equals_the_whole_run(run, trained, tmp_path, job):
    for result in run(train, folder=copy_of(trained, tmp_path), step=12, seed=2, **JOBS[job]):
        for actual, expected in zip(result["values"], trained[1]["values"], strict=True):
            if job == "2 workers" or actual.dtype == np.int64:
                np.testing.assert_array_equal(actual, expected)
            np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-12)


@pytest.mark.full
@pytest.mark.parametrize("job", JOBS)
def test_a_larger_capacity_continues_as_if_it_had_always_been_there(run, tmp_path, job):
    whole = run(train, folder=str(tmp_path), capacity=700, where="one device")[0]
    assert whole["evictions"] == 0
    for result in run(train, folder=str(tmp_path), step=12, seed=2, capacity=1500, **JOBS[job]):
        np.testing.assert_array_equal(result["known"], whole["known"])
        np.testing.assert_allclose(result["outputs"], whole["outputs"], rtol=0, atol=1e-12)
        assert (result["occupied"], result["admissions"]) == (whole["occupied"], whole["admissions"])


def saved(model, folder):
    manager = TrainingCheckpointManager(TrainingState(model, allow_missing=["input"]), folder)
    manager.save(1)
    manager.wait()
    return model


@pytest.mark.full
@programs.small_partitions(16)
def test_a_table_that_has_never_evicted_does_not_do_so_in_a_restore(tmp_path, monkeypatch):
    old, new = (network(capacity=rows, min_count=1) for rows in (32, 48))
    # The halves of the keys are the old partitions, and these keys lie in the second of three new ones.
    ids = keys.ids_of(np.arange(-12, 12) * 2**50 + 2**40)
    old.layers[0].assign(ids, np.ones((24, 3)))
    assert old.layers[0].statistics()["occupied"] == 24
    saved(old, tmp_path)
    manager = TrainingCheckpointManager(TrainingState(new), tmp_path)
    with pytest.raises(tfdist_ext.errors.CheckpointMismatchError, match="8 of the 24 saved IDs"):
        manager.restore_or_initialize()
    monkeypatch.setenv("TFDIST_EXT_MAY_DIFFER", "ids")
    manager.restore_or_initialize()
    assert new.layers[0].statistics()["occupied"] == 16


@pytest.mark.full
def test_a_smaller_capacity_needs_a_warm_start_and_keeps_the_latest_ids(tmp_path, caplog):
    old, new = saved(fit(network(capacity=700, min_count=1)), tmp_path), network(capacity=20, min_count=1)
    with pytest.raises(tfdist_ext.errors.CheckpointMismatchError, match="warm_start"):
        TrainingCheckpointManager(TrainingState(new), tmp_path).restore_or_initialize()
    warm_start(new, tmp_path, slots=True)
    assert "do not fit" in caplog.text
    table, total = new.layers[0], len(np.unique(IDS))
    assert table.statistics() == dict(
        capacity=20, occupied=20, admissions=total, evictions=total - 20, rejections=0
    )
    kept = ALL_IDS[table.contains(ALL_IDS).numpy()]
    assert set(kept) <= set(IDS[-6:].ravel())
    np.testing.assert_array_equal(table(kept[:, None]), old.layers[0](kept[:, None]))


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "exclude"),
    [({"width": 5}, []), ({}, ["table/embeddings"]), ({}, ["table/ids"]), ({"kind": ShardedEmbedding}, [])],
)
def test_warm_start_loads_rows_only_with_their_ids(trained, options, exclude):
    model = network(**options)
    before = model.layers[0].get_weights()
    initialized = warm_start(model, trained[0], exclude=exclude).initialized
    assert "table/embeddings" in initialized
    for variable, value in zip(model.layers[0].weights, before, strict=True):
        if variable.name in ("embeddings", "ids", "ids_totals"):
            np.testing.assert_array_equal(variable, value)


@pytest.mark.full
def test_evaluator_reads_rows_from_disk(trained, monkeypatch):
    monkeypatch.setattr("tfdist_ext._src.sharding.initial_values.LARGE_TABLE_BYTES", 1000)
    with become_evaluator(monkeypatch).scope():
        model = network()
    TrainingCheckpointManager(TrainingState(model), trained[0]).restore_or_initialize()
    np.testing.assert_allclose(model.predict(ALL_IDS, verbose=0), trained[1]["outputs"], rtol=0, atol=1e-12)
    assert disk_table.on_disk(model.layers[0].weights[0]) is not None


def save_in_all_formats(folder, **options):
    """Saves after half of the examples. Returns the facts then, and after the rest."""
    model = fit(network(**options), slice(48))
    model.save(f"{folder}/model.keras")
    model.export(f"{folder}/export", verbose=False)
    return facts_of(model), facts_of(fit(model, slice(48, None)))


SERVE = """
import json, sys, tensorflow as tf
ids = json.loads(sys.argv[2])
loaded = tf.saved_model.load(sys.argv[1])
outputs = [loaded.serve(tf.constant(ids, tf.int64)).numpy().tolist()]
with tf.compat.v1.Session(graph=tf.Graph()) as session:  # As TensorFlow Serving loads it.
    signature = tf.compat.v1.saved_model.load(session, ["serve"], sys.argv[1]).signature_def["serving_default"]
    (given,), (result,) = signature.inputs.values(), signature.outputs.values()
    outputs += [session.run(result.name, {given.name: ids}).tolist() for _ in range(2)]
assert "tfdist_ext" not in sys.modules
print(json.dumps(outputs))
"""


@pytest.mark.full
@pytest.mark.parametrize("job", ["one device", "2 workers", "servers"])
def test_saved_models_continue_and_plain_tensorflow_serves_the_export(run, tmp_path, job):
    halfway, final = run(save_in_all_formats, folder=str(tmp_path), **JOBS[job])[0]
    command = [sys.executable, "-c", SERVE, str(tmp_path / "export"), json.dumps(ALL_IDS.tolist())]
    served = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert served.returncode == 0, served.stderr[-3000:]
    for outputs in json.loads(served.stdout):
        np.testing.assert_allclose(outputs, halfway["outputs"], rtol=0, atol=1e-12)
    with programs.small_partitions(16):
        loaded = keras.saving.load_model(tmp_path / "model.keras")
    np.testing.assert_allclose(
        facts_of(fit(loaded, slice(48, None)))["outputs"], final["outputs"], rtol=0, atol=1e-12
    )


def record(folder, **options):
    recorder = tfdist_ext.diagnostics.RunRecorder(folder, tensorboard=False)
    model = network(eviction=None, **options)
    with pytest.MonkeyPatch.context() as patch:
        warnings = []
        patch.setattr(
            "absl.logging.warning", lambda message, *arguments: warnings.append(message % arguments)
        )
        fit(fit(model, callbacks=[recorder]), epochs=2, callbacks=[recorder])
    return model.layers[0].statistics(), [one for one in warnings if "is full" in one]


@pytest.mark.parametrize("job", short(["one device"], ["one device", "2 workers", "servers"]))
def test_the_report_has_the_statistics_and_a_full_table_warns_once(run, tmp_path, job):
    results = run(record, folder=str(tmp_path), **JOBS[job])
    assert [len(warnings) for _, warnings in results] == [1] * len(results)
    text, statistics = report.write(str(tmp_path)), results[0][0]
    (table,) = json.loads((tmp_path / "report.json").read_text())["tables"]
    assert {name: table[name] for name in statistics} == statistics
    assert f"{statistics['occupied']} of 80 rows occupied" in text
    assert "Embedding tables" in (tmp_path / "report.html").read_text()
