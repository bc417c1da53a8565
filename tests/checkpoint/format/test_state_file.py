"""`tf.train.latest_checkpoint` and the other readers of TensorFlow work on the directories of the manager."""

import contextlib
import errno
import itertools
import os
import pathlib

import fsspec
import numpy as np
import pytest
import tensorflow as tf

from tests.checkpoint import disks
from tests.checkpoint.stock import stock_jobs
from tfdist_ext import errors
from tfdist_ext._src.checkpoint.format.directory import CheckpointDirectory
from tfdist_ext._src.checkpoint.format.manifest import Manifest
from tfdist_ext.checkpoint import LatestN, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.quick


def manager_of(directory, model=None, *, incremental=False, **objects):
    state = TrainingState(model, allow_missing=["input"], **objects)
    return TrainingCheckpointManager(
        state, directory, keep=LatestN(2), asynchronous=False, incremental=incremental
    )


def test_a_stock_manager_restores_from_a_moved_directory_and_deletes_nothing(tmp_path, caplog):
    old, new = stock_jobs.network(), stock_jobs.network()
    ours = manager_of(tmp_path / "old", old)
    ours.save(1)
    ours.wait()
    path = (tmp_path / "old").rename(tmp_path / "new")
    new.optimizer.build(new.trainable_variables)
    checkpoint = tf.train.Checkpoint(model=new, optimizer=new.optimizer)
    checkpoint.restore(tf.train.latest_checkpoint(path)).expect_partial().assert_existing_objects_matched()
    np.testing.assert_array_equal(stock_jobs.values(new), stock_jobs.values(old))
    stock = tf.train.CheckpointManager(checkpoint, path, max_to_keep=1)
    stock.save(), stock.save()
    ours = manager_of(path, old)
    assert ours.restore_or_initialize().step == 1 and f"ckpt-2 in {path} is ignored" in caplog.text
    ours.save(2)
    assert tf.train.latest_checkpoint(path) == stock.latest_checkpoint
    (path / "checkpoint").unlink()
    ours.begin_fit(restores=False)
    ours.end_fit()
    assert "checkpoint-0000000002-" in tf.train.latest_checkpoint(path)


@pytest.mark.parametrize("scheme", ["", "memory:/"])
def test_it_names_the_newest_full_checkpoint(tmp_path, scheme):
    table, place, copies = tf.Variable(tf.zeros([4096, 16])), f"{scheme}{tmp_path}/run", itertools.count()
    manager = manager_of(place, table=table, incremental=True)

    def read():
        fsspec.url_to_fs(place)[0].get(place, copy := f"{tmp_path}/{next(copies)}", recursive=True)
        return tf.train.load_checkpoint(copy).get_tensor("table/.ATTRIBUTES/VARIABLE_VALUE")[0, 0]

    # The last two saves are a rollback and its replacement.
    for value, (step, rows, expected) in enumerate(
        [(5, 4096, 0), (6, 1, 0), (7, 4096, 2), (3, 4096, 3), (3, 4096, 4)]
    ):
        table[:rows].assign(tf.fill([rows, 16], float(value)))
        manager.save(step)
        assert read() == expected
    manager.directory.set_aside(manager.directory.newest_first()[0])
    assert read() == 2
    for record in manager.directory.records():
        manager.directory.delete(record)
    assert "checkpoint" not in manager.directory.names()
    manager.wait()


@pytest.mark.parametrize("step", [1, 2])
@pytest.mark.parametrize("disk", [disks.crashing_at, lambda number: disks.failing_at(number, errno.ENOSPC)])
def test_it_names_a_whole_checkpoint_wherever_a_save_ends(tmp_path, disk, step):
    def save(directory, step, attempt):
        with directory.begin(step, attempt) as draft:
            draft.write_bytes("state.index", attempt.encode())
            files = tuple(draft.seal(["state.index"]))
            draft.commit(Manifest(step=step, attempt=attempt, files=files, created_unix_seconds=1.0))
        directory.retain(LatestN(1).keeps)

    seen = set()
    for number in itertools.count():
        save(directory := CheckpointDirectory(tmp_path / str(number)), 1, "old")
        with contextlib.suppress(disks.Crash, errors.CheckpointError):
            save(CheckpointDirectory(directory.path, file_system=(broken := disk(number))), step, "new")
        seen.add(pathlib.Path(f"{tf.train.latest_checkpoint(directory.path)}.index").read_text())
        directory.publish()
        assert os.path.dirname(tf.train.latest_checkpoint(directory.path)) == directory.newest_first()[0].path
        assert ".checkpoint.new" not in directory.names()
        if len(broken.calls) <= number:
            break
    assert seen == {"old", "new"}
