"""The program of every task of `benchmarks.table_memory`."""

from __future__ import annotations

import concurrent.futures
import contextlib
import json
import os
import pathlib
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tfdist_ext._src.checkpoint.workers import participants
from tfdist_ext.checkpoint import EverySteps, LatestN, TrainingCheckpointManager, TrainingState

_WIDTH, _BATCH_SIZE, _NUM_STEPS = 64, 128, 12


class Peaks:
    """Records, on the chief, the kernel's high-water mark of every task's resident memory in each phase."""

    def __init__(self, folder: pathlib.Path, strategy: tf.distribute.Strategy):
        self._folder, self._group = folder, participants.of_strategy(strategy)
        self._group.gather(None, "started")
        self.is_chief = self._group.index == 0
        files = sorted(folder.glob("*.pid")) if self.is_chief else []
        self._processes = {file.stem: pathlib.Path("/proc", file.read_text()) for file in files}
        self._idle = {task: self._mebibytes(task, "VmRSS") for task in self._processes}
        self._libraries = {task: self._mebibytes(task, "RssFile") for task in self._processes}
        self._records: list[dict[str, str | float]] = []

    def _mebibytes(self, task: str, field: str) -> float:
        return int((self._processes[task] / "status").read_text().split(f"{field}:")[1].split()[0]) / 1024

    def _reset(self, task: str) -> float:
        """Resets the high-water mark, and returns the MiB of libraries that the kernel has evicted so far."""
        evicted = max(0.0, self._libraries[task] - self._mebibytes(task, "RssFile"))
        (self._processes[task] / "clear_refs").write_text("5")
        return evicted

    def _watch(self, evicted: dict[str, float], done: threading.Event) -> dict[str, float]:
        # Evicted pages would hide as much growth. Short intervals add only those that left before a peak.
        peaks, is_last = dict.fromkeys(evicted, 0.0), False
        while not is_last:
            is_last = done.wait(0.2)
            for task in peaks:
                peaks[task] = max(peaks[task], self._mebibytes(task, "VmHWM") + evicted[task])
                evicted[task] = self._reset(task)
        return peaks

    @contextlib.contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Measures a block that all synchronous workers run."""
        done = threading.Event()
        with concurrent.futures.ThreadPoolExecutor(1) as executor:
            peaks = executor.submit(self._watch, {task: self._reset(task) for task in self._processes}, done)
            try:
                self._group.gather(None, f"before {name}")
                started = time.monotonic()
                yield
                self._group.gather(None, f"after {name}")
            finally:
                done.set()
        seconds = time.monotonic() - started
        for task, idle in self._idle.items():
            peak = peaks.result()[task]
            self._records.append(
                {"phase": name, "task": task, "seconds": seconds, "idle_mib": idle, "peak_mib": peak}
            )
        if self.is_chief:
            (self._folder / "peaks.json").write_text(json.dumps(self._records))
        self._group.gather(None, f"measured {name}")


def main(directory: str, family: str, job: str, gigabytes: str, optimizer: str, layer: str) -> None:
    """Runs one task of the "training", "restart" or "evaluator" job."""
    folder, num_rows = pathlib.Path(directory), int(float(gigabytes) * 2**30) // (4 * _WIDTH)
    (folder / job / f"{tfdist_ext.cluster.resolve().task}.pid").write_text(str(os.getpid()))
    is_synchronous = family == "workers" and job != "evaluator"
    strategy = (
        tfdist_ext.MultiWorkerMirroredStrategy() if is_synchronous else tfdist_ext.ParameterServerStrategy()
    )
    random, num_rows = np.random.default_rng(0), num_rows // (8 if layer == "collection" else 1)
    ids = random.integers(num_rows, size=(_NUM_STEPS * _BATCH_SIZE, 8))
    data = tf.data.Dataset.from_tensor_slices((ids, random.random((len(ids), 1), "float32"))).batch(
        _BATCH_SIZE
    )
    # Trained rows, and rows from all over the table.
    checked = np.concatenate([ids[::4], np.linspace(0, num_rows - 1, 4096).astype(int).reshape(-1, 8)])
    keras.utils.set_random_seed(1 if job == "training" else 2)
    peaks = Peaks(folder / job, strategy)

    with peaks.phase("build"), strategy.scope():
        inputs = keras.Input((8,), dtype="int64")
        options: dict[str, Any] = {"shard_over_workers": True, "lazy": optimizer == "adam"}
        if layer == "collection":
            tables = {f"C{index}": tfdist_ext.layers.TableConfig(num_rows, _WIDTH) for index in range(8)}
            rows = tfdist_ext.layers.EmbeddingCollection(tables, concatenate=True, **options)(inputs)
        else:
            rows = tfdist_ext.layers.ShardedEmbedding(num_rows, _WIDTH, **options)(inputs)
        lookup = keras.Model(inputs, rows)
        model = keras.Model(inputs, keras.layers.Dense(1)(keras.layers.Flatten()(rows)))
        model.compile(optimizer, "mse")

    def open_checkpoints(asynchronous: bool = False) -> TrainingCheckpointManager:
        state = TrainingState(model, None if job == "evaluator" else data)
        return TrainingCheckpointManager(
            state, folder / "checkpoints", save=EverySteps(8), keep=LatestN(2), asynchronous=asynchronous
        )

    def fit(manager: TrainingCheckpointManager, epochs: int) -> None:
        model.fit(
            manager.state.dataset,
            epochs=epochs,
            verbose=0,
            shuffle=False,
            callbacks=[manager.keras_callback()],
        )
        saved = lookup.predict(checked, _BATCH_SIZE, verbose=0)
        if peaks.is_chief:
            np.save(folder / "rows.npy", saved)

    if job == "training":
        with peaks.phase("train, save"):
            fit(open_checkpoints(), 1)
        with peaks.phase("train"):
            model.fit(data, verbose=0, shuffle=False)
    with peaks.phase("restore"):
        open_checkpoints().restore_or_initialize()
    with peaks.phase("evaluate"):
        model.evaluate(data, verbose=0)
        np.testing.assert_array_equal(
            lookup.predict(checked, _BATCH_SIZE, verbose=0), np.load(folder / "rows.npy")
        )
    if job != "evaluator":
        with peaks.phase("resume, async save" if job == "training" else "resume, save"):
            checkpoints = open_checkpoints(asynchronous=job == "training")
            # The restart resumes within the second epoch.
            checkpoints.restore_or_initialize(None if job == "training" else 16)
            fit(checkpoints, 2)


if __name__ == "__main__":
    main(*sys.argv[1:])
