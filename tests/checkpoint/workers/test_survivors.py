"""The workers that survive a loss save the last completed step, and only if that state is exact."""

import os
import pathlib
import shutil
import signal
from contextlib import nullcontext
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.processes
X = np.random.default_rng(0).normal(size=(60, 4))
Y = X.sum(axis=1, keepdims=True)
# Three epochs of five steps. Scheduled saves are at steps 6 and 12.
KILLED_AFTER = 8


class Decay(keras.callbacks.Callback):
    """Gives another result if `on_train_batch_begin` takes effect twice for a step."""

    count = 0

    def on_train_batch_begin(self, batch, logs=None):
        self.count += 1
        rate = self.model.optimizer.learning_rate
        rate.assign(rate * (1 - self.count / 100 - np.random.random() / 10))


class OwnBest(keras.callbacks.Callback):
    """Has the same state on all workers until the end of the first epoch."""

    best = None

    def on_epoch_end(self, epoch, logs=None):
        self.best = logs["loss"] if self.model.distribute_strategy.is_leader else None


class LateCount(keras.callbacks.Callback):
    """Has the same state on all workers until the second step of the second epoch."""

    def on_train_batch_end(self, batch, logs=None):
        if self.model.distribute_strategy.is_leader and int(self.model.optimizer.iterations) == 7:
            self.late = batch


class Steps:
    """Counts the steps of this process. Attributes of a class are not saved."""

    num_run = 0


class Batches(keras.utils.PyDataset):
    def __len__(self):
        return 5

    def __getitem__(self, index):
        return X[index::5], Y[index::5]


class TwoUpdates(keras.Sequential):
    def train_step(self, data):
        super().train_step(data)
        return super().train_step(data)


def train(folder, kind, victim=None, has_own_disks=False, is_distributed=True):
    """Returns the weights, the history, the steps that this process has run, and the files of the callbacks."""
    strategy = (
        tfdist_ext.MultiWorkerMirroredStrategy(shard_optimizer=kind == "sharded") if is_distributed else None
    )
    rank, steps = strategy.extended.worker_index if strategy else 0, []
    Steps.num_run = 0
    keras.utils.set_random_seed(3)
    with (strategy or tf.distribute.get_strategy()).scope():
        layers = [
            keras.Input((4,), dtype="float64"),
            keras.layers.Dense(8, "tanh", dtype="float64"),
            keras.layers.Dropout(0.2, dtype="float64"),
            keras.layers.Dense(1, dtype="float64"),
        ]
        model = (TwoUpdates if kind == "two updates" else keras.Sequential)(layers)
        loss = keras.losses.MeanSquaredError(dtype="float64")
        model.compile(keras.optimizers.Adam(0.05), loss)

    def note(batch, logs):
        steps.append(batch)
        Steps.num_run += 1
        if rank == victim and len(steps) == KILLED_AFTER:
            os.kill(os.getpid(), signal.SIGKILL)

    data = tf.data.Dataset.from_tensor_slices((X, Y)).shuffle(60, seed=1).batch(12)
    directory = f"{folder}/disk-{rank * has_own_disks}"
    manager = TrainingCheckpointManager(
        TrainingState(model), directory, save=EverySteps(6), asynchronous=False
    )
    callbacks = [
        Decay(),
        keras.callbacks.CSVLogger(f"{folder}/log.csv"),
        keras.callbacks.ModelCheckpoint(f"{folder}/{{epoch}}.weights.h5", save_weights_only=True),
        keras.callbacks.LambdaCallback(on_train_batch_end=note),
        manager.keras_callback(),
    ]
    if kind in ("own callback", "late callback"):
        callbacks.append(OwnBest() if kind == "own callback" else LateCount())
    if kind in ("own streams", "own seeds and python"):
        np.random.seed(rank)
        callbacks[0] = keras.callbacks.LambdaCallback(
            on_train_batch_begin=lambda *_, **__: np.random.random()
        )
    with mock.patch("socket.gethostname", return_value=f"host-{rank}") if has_own_disks else nullcontext():
        history = model.fit(
            Batches() if "python" in kind else data, epochs=3, shuffle=False, verbose=0, callbacks=callbacks
        )
    files = sorted(path.name for path in pathlib.Path(folder).glob("*.h5"))
    return model.get_weights(), [*history.history["loss"], len(steps)], Steps.num_run, files


def lose(worker_pool, folder, **arguments):
    outcomes = worker_pool.outcomes(
        train, num_workers=3, folder=str(folder), timeout_seconds=240, **arguments
    )
    del outcomes[arguments["victim"]]
    assert all("PeerLostError" in str(outcome.failure) for outcome in outcomes), outcomes


@pytest.mark.ci_cases("0-dataset-True")
@pytest.mark.parametrize(
    ("victim", "kind", "has_own_disks"),
    [(0, "dataset", True), (0, "python", False), (1, "dataset", False), (2, "python", True)],
)
def test_a_lost_worker_costs_no_step(worker_pool, tmp_path, victim, kind, has_own_disks):
    (tmp_path / "alone").mkdir()
    weights, losses, _, files = train(tmp_path / "alone", kind, is_distributed=False)
    lose(worker_pool, tmp_path, kind=kind, victim=victim, has_own_disks=has_own_disks)
    if has_own_disks:
        shutil.rmtree(tmp_path / f"disk-{victim}", ignore_errors=True)
    if victim == 0:
        (tmp_path / "1.weights.h5").unlink()
    arguments = {"folder": str(tmp_path), "kind": kind, "has_own_disks": has_own_disks}
    for found, history, num_steps, found_files in worker_pool.run(train, num_workers=3, **arguments):
        assert num_steps == 15 - KILLED_AFTER
        assert found_files == files
        np.testing.assert_allclose(history, losses, rtol=1e-6)
        for actual, expected in zip(found, weights, strict=True):
            np.testing.assert_allclose(actual, expected, atol=1e-10)
    assert [line.split(",")[0] for line in (tmp_path / "log.csv").read_text().split()] == ["epoch", *"012"]


@pytest.mark.full
@pytest.mark.parametrize(
    "kind", ["two updates", "sharded", "own streams", "own callback", "late callback", "own seeds and python"]
)
def test_survivors_save_nothing_that_is_half_applied_or_incomplete(worker_pool, tmp_path, kind):
    lose(worker_pool, tmp_path, kind=kind, victim=2)
    assert [record.step for record in open_directory(tmp_path / "disk-0").records()] == [6]
