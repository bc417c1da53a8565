"""Compares incremental with full checkpoints of a table on four shards, of which some rows change between saves.

    python -m benchmarks.incremental [--gigabytes 4] [--changed 0.01] [--families workers ps]

Saves are synchronous and durable. Requires memory for the table plus 4 GiB, and three times its size in the temporary
directory.
"""

from __future__ import annotations

import argparse
import json
import pathlib
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from typing import Any

_WIDTH, _NUM_STEPS, _IDS_PER_EXAMPLE = 64, 20, 8
_KINDS = ("full", "incremental")


def run_task(options: argparse.Namespace) -> None:
    """Trains and saves in turn, first with full and then with incremental checkpoints."""
    import keras
    import numpy as np
    import tensorflow as tf

    import tfdist_ext
    from tfdist_ext.checkpoint import LatestN, TrainingCheckpointManager, TrainingState

    is_synchronous = options.families == ["workers"]
    strategy = (
        tfdist_ext.MultiWorkerMirroredStrategy() if is_synchronous else tfdist_ext.ParameterServerStrategy()
    )
    num_rows, random = int(options.gigabytes * 2**30) // (4 * _WIDTH), np.random.default_rng(0)
    batch_size = max(1, round(options.changed * num_rows / _NUM_STEPS / _IDS_PER_EXAMPLE))
    with strategy.scope():
        inputs = keras.Input((_IDS_PER_EXAMPLE,), dtype="int64")
        rows = tfdist_ext.layers.ShardedEmbedding(num_rows, _WIDTH, shard_over_workers=True)(inputs)
        model = keras.Model(inputs, keras.layers.Dense(1)(keras.layers.Flatten()(rows)))
        model.compile(tfdist_ext.optimizers.RowWiseAdagrad(0.1), "mse")

    def train() -> tuple[np.ndarray, float]:
        ids = random.choice(num_rows, (_NUM_STEPS * batch_size, _IDS_PER_EXAMPLE), replace=False)
        data = tf.data.Dataset.from_tensor_slices((ids, np.ones((len(ids), 1), "float32"))).batch(batch_size)
        ends: list[float] = []
        clock = keras.callbacks.LambdaCallback(
            on_train_batch_end=lambda batch, logs: ends.append(time.monotonic())
        )
        model.fit(data, verbose=0, shuffle=False, callbacks=[clock])
        return ids[::16], float(np.median(np.diff(ends)))

    train()
    state, results = TrainingState(model, allow_missing=["input"]), {}
    for kind in _KINDS:
        folder, rounds = options.task / kind, []
        manager = TrainingCheckpointManager(state, folder, keep=LatestN(1), incremental=kind != "full")
        manager.restore_or_initialize()
        for step in range(options.saves + 1):
            ids, step_seconds = train()
            started = time.monotonic()
            manager.save(step, wait=True)
            seconds = time.monotonic() - started
            rounds.append((seconds, manager.directory.records()[-1].num_bytes, step_seconds))
        expected = model.predict(ids, batch_size, verbose=0)
        model.fit(ids, np.zeros((len(ids), 1), "float32"), batch_size, verbose=0)
        started = time.monotonic()
        manager.restore_or_initialize()
        results[kind] = {"restore_seconds": time.monotonic() - started}
        np.testing.assert_array_equal(model.predict(ids, batch_size, verbose=0), expected)
        medians = map(statistics.median, zip(*rounds[1:], strict=True))
        results[kind] |= dict(zip(("save_seconds", "num_bytes", "step_seconds"), medians, strict=True))
        manager.wait()
        if state.participants.index == 0:
            shutil.rmtree(folder)
            (options.task / "results.json").write_text(json.dumps(results))


def run_job(family: str, options: argparse.Namespace) -> dict[str, Any]:
    """Runs the tasks of one family, and returns the medians of each kind of checkpoint."""
    shape = ["--workers"] if family == "workers" else ["--chief", "--workers", "1", "--ps"]
    with tempfile.TemporaryDirectory(prefix="incremental-") as folder:
        command = [
            sys.executable,
            "-m",
            "tfdist_ext",
            "run",
            *shape,
            str(options.shards),
            "--",
        ]
        command += [
            sys.executable,
            "-m",
            "benchmarks.incremental",
            f"--task={folder}",
            f"--families={family}",
        ]
        command += [f"--{name}={getattr(options, name)}" for name in ("gigabytes", "changed", "saves")]
        done = subprocess.run(command, capture_output=True, text=True, timeout=1800)
        if done.returncode:
            raise RuntimeError(f"The job failed:\n{done.stdout[-6000:]}\n{done.stderr[-6000:]}")
        return json.loads(pathlib.Path(folder, "results.json").read_text())


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--gigabytes", type=float, default=4, help="size of the table in GiB")
    parser.add_argument(
        "--changed", type=float, default=0.01, help="share of the rows that change between saves"
    )
    parser.add_argument("--saves", type=int, default=5, help="saves of each kind that are measured")
    parser.add_argument("--families", nargs="+", choices=["workers", "ps"], default=["workers", "ps"])
    parser.add_argument("--shards", type=int, default=4)
    parser.add_argument("--json", type=pathlib.Path, help="file for the results")
    parser.add_argument("--task", type=pathlib.Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.task:
        run_task(options)
        return
    results = {}
    for family in options.families:
        results[family] = run_job(family, options)
        print(f"\n{family:16}{'full':>14}{'incremental':>14}{'ratio':>8}")
        for name in ("num_bytes", "save_seconds", "restore_seconds", "step_seconds"):
            full, incremental = (results[family][kind][name] for kind in _KINDS)
            print(f"{name:16}{full:14.4g}{incremental:14.4g}{incremental / full:8.3f}", flush=True)
    if options.json:
        options.json.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
