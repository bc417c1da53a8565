"""Incremental checkpoints in one process: what they write, what is kept, and who can read them."""

import json
import shutil
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.checkpoint.jobs import Interrupt
from tests.checkpoint.stored import URL, opened
from tests.checkpoint.test_evaluator import become_evaluator
from tfdist_ext._src.checkpoint import manager as manager_module
from tfdist_ext._src.checkpoint.format import chains
from tfdist_ext._src.checkpoint.tensors import entries, row_changes, server_tensors
from tfdist_ext._src.sharding import disk_table, initial_values
from tfdist_ext._src.tools.launch.commands import inspect
from tfdist_ext.checkpoint import (
    BestN,
    EverySteps,
    LatestN,
    TrainingCheckpointManager,
    TrainingState,
    warm_start,
)
from tfdist_ext.errors import CheckpointCorruptError, CheckpointError
from tfdist_ext.layers import ShardedEmbedding

pytestmark = pytest.mark.quick
ROWS, WIDTH = 8192, 8


class Job:
    """A table of zeros, in which step `n` sets row `n` to `n`."""

    def __init__(self, folder, dtype="float32", incremental=True, **options):
        self.table = tf.Variable(tf.zeros([ROWS, WIDTH], dtype))
        state = TrainingState(table=self.table, allow_missing=["input"])
        self.manager = TrainingCheckpointManager(
            state, folder, incremental=incremental, stop_on_sigterm=False, **options
        )

    def save(self, *steps, **metrics):
        for step in steps:
            self.table[step].assign(tf.cast([step] * WIDTH, self.table.dtype))
            self.manager.save(step, metrics, wait=True)
        return self

    def restored_rows(self, step=None):
        self.manager.restore_or_initialize(step)
        return np.flatnonzero(self.table.numpy().any(1)).tolist()

    def chain_lengths(self):
        return {record.step: len(record.bases) for record in self.manager.directory.records()}


def folder_of(tmp_path, step):
    (folder,) = tmp_path.glob(f"checkpoint-{step:010}-*")
    return folder


@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16", "int8", "int64"])
def test_only_changed_rows_are_written(tmp_path, dtype):
    job = Job(tmp_path, dtype).save(1, 2, 3)
    assert job.manager.statistics["num_bytes"] == WIDTH * job.table.dtype.size + 4  # One row and its offset.
    assert [Job(tmp_path, dtype).restored_rows(step) for step in (1, 2, 3)] == [[1], [1, 2], [1, 2, 3]]


def test_rows_are_compared_bit_for_bit(tmp_path):
    job = Job(tmp_path).save(1)
    job.table[5, 1].assign(-0.0)
    job.table[6, 2].assign(np.nan)
    job.table[1].assign(tf.zeros(WIDTH))
    job.save(2)
    other = Job(tmp_path)
    other.manager.restore_or_initialize()
    assert job.chain_lengths()[2] == 1
    assert other.table.numpy().tobytes() == job.table.numpy().tobytes()


def test_a_full_checkpoint_is_written_when_it_is_cheaper(tmp_path):
    job = Job(tmp_path, keep=LatestN(9)).save(1)
    for step, share in enumerate([0.3, 0.3, 0.3, 0.6, 0.0], 2):
        job.table[: int(share * ROWS)].assign(tf.fill([int(share * ROWS), WIDTH], float(step)))
        job.save(step)
    # With their offsets, three times 30% of the rows exceed the table.
    assert job.chain_lengths() == {1: 0, 2: 1, 3: 2, 4: 0, 5: 0, 6: 1}


def test_kept_checkpoints_keep_their_bases_and_one_other_full_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(chains, "MAX_INCREMENTS", 3)
    job = Job(tmp_path, keep=LatestN(2)).save(*range(1, 12))
    assert job.chain_lengths() == {5: 0, 9: 0, 10: 1, 11: 2}
    shutil.rmtree(folder_of(tmp_path, 9))
    assert Job(tmp_path).restored_rows() == [1, 2, 3, 4, 5]

    best = Job(tmp_path / "best", keep=BestN("loss", 1)).save(1, loss=2).save(2, loss=1)
    assert best.save(*range(3, 11), loss=3).chain_lengths() == {1: 0, 2: 1, 9: 0, 10: 1}
    assert Job(tmp_path / "one", keep=LatestN(1)).save(*range(1, 7)).chain_lengths() == {5: 0, 6: 1}


def test_a_job_without_incremental_saves_respects_chains(tmp_path):
    Job(tmp_path).save(1, 2, 3)
    job = Job(tmp_path, incremental=False, keep=LatestN(2))
    assert job.restored_rows() == [1, 2, 3]
    assert job.save(4).chain_lengths() == {1: 0, 2: 1, 3: 2, 4: 0}
    assert job.save(5).chain_lengths() == {4: 0, 5: 0}


def test_a_step_that_is_saved_again_does_not_replace_a_base(tmp_path):
    Job(tmp_path).save(1, 2, 2)
    other = Job(tmp_path, keep=LatestN(9))
    other.save(1)  # Its first save also sweeps.
    assert Job(tmp_path).restored_rows(2) == [1, 2]


@pytest.mark.parametrize(("step", "rows"), [(1, None), (2, [1]), (3, [1, 2])])
def test_damage_falls_back_to_the_newest_intact_chain(tmp_path, caplog, step, rows):
    Job(tmp_path).save(1, 2, 3)
    (file,) = folder_of(tmp_path, step).glob("state.data-*")
    file.write_bytes(bytes([1]) + file.read_bytes()[1:] if step == 1 else b"\xff" + file.read_bytes()[1:])
    job = Job(tmp_path)
    if rows is None:
        with pytest.raises(CheckpointCorruptError, match="None of the checkpoints"):
            job.restored_rows()
        return
    assert job.restored_rows() == rows
    assert "Skipping unusable checkpoint" in caplog.text
    assert job.save(4).chain_lengths()[4] == len(rows)
    assert Job(tmp_path).restored_rows() == [*rows, 4]


def test_a_lost_base_makes_the_next_save_full(tmp_path, caplog):
    job = Job(tmp_path).save(1, 2)
    (folder_of(tmp_path, 1) / "state.index").unlink()
    assert job.save(3).chain_lengths()[3] == 0
    assert "Writing a full checkpoint" in caplog.text and "state.index is missing" in caplog.text


def test_a_link_that_one_listing_omits_is_not_left_out_of_the_chain(tmp_path):
    job = Job(tmp_path).save(1, 2, 3)
    records = job.manager.directory.records
    answers = iter([[record for record in records() if record.step != 2]])
    with mock.patch.object(job.manager.directory, "records", lambda: next(answers, None) or records()):
        job.save(4)
    assert job.chain_lengths()[4] == 0
    assert Job(tmp_path).restored_rows() == [1, 2, 3, 4]


def test_the_changes_of_a_failed_save_are_in_the_next(tmp_path):
    job = Job(tmp_path).save(1)
    with mock.patch.object(server_tensors, "_save", side_effect=OSError), pytest.raises(CheckpointError):
        job.save(2)
    assert job.save(3).chain_lengths() == {1: 0, 3: 1}
    with mock.patch.object(row_changes, "_of_rows", side_effect=MemoryError):
        assert job.save(4).chain_lengths()[4] == 0
    assert [Job(tmp_path).restored_rows(step) for step in (3, 4)] == [[1, 2, 3], [1, 2, 3, 4]]


def test_only_incremental_checkpoints_have_a_new_format(tmp_path):
    job = Job(tmp_path).save(1, 2)
    full, incremental = (json.loads((folder_of(tmp_path, n) / "manifest.json").read_text()) for n in (1, 2))
    assert (full["format_version"], incremental["format_version"]) == (1, 2)
    assert incremental.keys() - full.keys() == {"bases"}
    plain = tf.train.Checkpoint(table=job.table)
    plain.read(str(folder_of(tmp_path, 1) / "state"))
    with pytest.raises(tf.errors.NotFoundError, match="table"):
        plain.read(str(folder_of(tmp_path, 2) / "state"))


def test_inspect(tmp_path, capsys):
    Job(tmp_path).save(1, 2, 3)
    assert inspect.main([str(tmp_path), "--verify"]) == 0
    assert capsys.readouterr().out.count(" +") == 2
    assert inspect.main([str(tmp_path), "--step=3"]) == 0
    assert (
        f"Builds on: {folder_of(tmp_path, 1).name}, {folder_of(tmp_path, 2).name}" in capsys.readouterr().out
    )
    shutil.rmtree(folder := folder_of(tmp_path, 2))
    assert inspect.main([str(tmp_path), "--json"]) == 1
    problems = [row["problem"] for row in json.loads(capsys.readouterr().out)["checkpoints"]]
    assert problems == [None, f"It builds on {folder.name}, which is missing."]


def test_a_store_that_refuses_uploads_for_a_while(tmp_path, monkeypatch):
    objects, is_down = {}, [False]

    def before(number, name):
        assert not is_down[0]
        if name.endswith("manifest.json") and name not in objects:
            orders.append(int(name.split("-")[1]))

    def job_on(host):
        monkeypatch.setattr(
            manager_module, "open_directory", lambda _: opened(objects, tmp_path / host, before)
        )
        return Job(URL)

    orders = []
    monkeypatch.setattr(manager_module.owner_lock, "hold", lambda *args, **options: None)
    job = job_on("first").save(1, 2)
    is_down[0] = True
    assert job.save(3, 4).chain_lengths() == {1: 0, 2: 1, 3: 2, 4: 3}
    assert job_on("second").restored_rows() == [1, 2]
    restarted = job_on("first")
    assert restarted.restored_rows() == [1, 2, 3, 4]
    is_down[0] = False
    assert restarted.save(5).chain_lengths()[5] == 4
    assert orders == [1, 2, 3, 4, 5]
    assert job_on("second").restored_rows() == [1, 2, 3, 4, 5]


def network(rows=ROWS, **options):
    keras.utils.set_random_seed(1)
    table = ShardedEmbedding(rows, WIDTH, name="table")
    model = keras.Sequential([keras.Input((), dtype="int64"), table, keras.layers.Dense(1, name="top")])
    model.compile(keras.optimizers.Adagrad(0.5, **options), "mse")
    return model


def fit(model, folder, *callbacks):
    ids = np.arange(0, ROWS, 257)
    state = TrainingState(model, tf.data.Dataset.from_tensor_slices((ids, ids / ROWS)).batch(4))
    manager = TrainingCheckpointManager(state, folder, save=EverySteps(3), incremental=True)
    try:
        model.fit(
            state.dataset,
            epochs=2,
            shuffle=False,
            verbose=0,
            callbacks=[manager.keras_callback(), *callbacks],
        )
    finally:
        manager.wait()
    return [len(record.bases) for record in manager.directory.records()]


@pytest.mark.parametrize("options", [{}, pytest.param({"use_ema": True}, marks=pytest.mark.full)])
def test_fit_resumes_exactly_on_two_devices(tmp_path, options):
    with tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"]).scope():
        whole, interrupted, resumed = (network(**options) for _ in range(3))
    fit(whole, tmp_path / "whole", Interrupt())
    with pytest.raises(KeyboardInterrupt):
        fit(interrupted, tmp_path / "resumed", Interrupt(steps=11))
    assert max(fit(resumed, tmp_path / "resumed", Interrupt())) >= 4
    np.testing.assert_equal(
        *([v.numpy() for v in [*m.weights, *m.optimizer.variables]] for m in (whole, resumed))
    )


def test_warm_start_and_evaluators_read_a_chain(tmp_path, monkeypatch):
    with (
        mock.patch.multiple(entries, SLICE_BYTES=20_000, MAX_WHOLE_BYTES=2000),
        mock.patch.object(initial_values, "LARGE_TABLE_BYTES", 2000),
    ):
        trained, larger = network(), network(ROWS + 100)
        assert fit(trained, tmp_path)[-1] > 0
        warm_start(larger, tmp_path, slots=True)
        with become_evaluator(monkeypatch).scope():
            evaluated = network()
        TrainingCheckpointManager(
            TrainingState(evaluated), tmp_path, incremental=True
        ).restore_or_initialize()
    expected, *others = (
        model.predict(np.arange(ROWS), ROWS, verbose=0) for model in (trained, larger, evaluated)
    )
    np.testing.assert_array_equal(others, [expected, expected])
    assert disk_table.on_disk(evaluated.get_layer("table").embeddings) is not None


def test_a_diverged_run_resumes_from_the_newest_finite_link(tmp_path):
    model = network()
    manager = TrainingCheckpointManager(
        TrainingState(model, allow_missing=["input"]), tmp_path, incremental=True
    )
    for step, value in enumerate([1.0, 2.0, np.nan, 3.0], 1):
        model.weights[0].value[step, 0].assign(value)
        manager.save(step)
    manager.failed("loss is nan")
    assert manager.restore_or_initialize().step == 2
    manager.save(3)
    manager.wait()
    first, second, third = manager.directory.records()
    assert third.bases == (first.name, second.name)
