"""Measures the size, time and peak memory of `export_model` for a table that workers have trained in shards.

    python -m benchmarks.export [--gigabytes 4] [--shards 4]

Each export runs in a new process, which afterwards loads it and compares rows with those of the training job. Requires
Linux, memory for the table plus 3 GiB, and twice its size in the temporary directory.
"""

from __future__ import annotations

import argparse
import json
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    import keras

_WIDTH, _TIMEOUT_SECONDS = 64, 1800
_DTYPES = ("float32", "float16", "int8")


def _build_model(num_rows: int) -> keras.Model:
    import keras

    from tfdist_ext.layers import ShardedEmbedding

    table = ShardedEmbedding(num_rows, _WIDTH, shard_over_workers=True, name="table")
    return keras.Sequential([keras.Input((), dtype="int64"), table])


def _checked_ids(num_rows: int) -> np.ndarray:
    return np.linspace(0, num_rows - 1, 4096).astype(np.int64)


def train(folder: pathlib.Path, num_rows: int) -> None:
    """Trains one step and saves it. Runs on every worker."""
    import tfdist_ext
    from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState

    strategy, ids = tfdist_ext.MultiWorkerMirroredStrategy(), _checked_ids(num_rows)
    with strategy.scope():
        model = _build_model(num_rows)
        model.compile(tfdist_ext.optimizers.RowWiseAdagrad(0.1), "mse")
    state = TrainingState(model, allow_missing=["input"])
    checkpoints = TrainingCheckpointManager(state, folder / "checkpoints", asynchronous=False)
    checkpoints.restore_or_initialize()
    model.train_on_batch(ids[::2], np.random.default_rng(0).normal(size=(len(ids) // 2, _WIDTH)))
    checkpoints.save(1)
    checkpoints.wait()
    rows = model(ids)
    if strategy.is_leader:
        np.save(folder / "rows.npy", rows)


def export(folder: pathlib.Path, num_rows: int, dtype: str) -> None:
    """Exports the checkpoint, and records the measurements."""
    import tensorflow as tf

    from tfdist_ext.checkpoint import export_model

    def mebibytes(field: str) -> float:
        return int(pathlib.Path("/proc/self/status").read_text().split(f"{field}:")[1].split()[0]) / 1024

    idle, started, destination = mebibytes("VmRSS"), time.monotonic(), folder / dtype
    export_model(lambda: _build_model(num_rows), folder / "checkpoints", destination, table_dtype=dtype)
    record = {"seconds": time.monotonic() - started, "idle_mib": idle, "peak_mib": mebibytes("VmHWM")}
    record["size_mib"] = sum(path.stat().st_size for path in destination.rglob("*") if path.is_file()) / 2**20
    served, rows = tf.saved_model.load(str(destination)), np.load(folder / "rows.npy")
    errors = np.abs(served.serve(_checked_ids(num_rows)).numpy() - rows).max(1) / np.abs(rows).max(1)
    (folder / f"{dtype}.json").write_text(json.dumps({**record, "error": float(errors.max())}))
    shutil.rmtree(destination)


def main() -> None:
    """Runs the benchmark, or one of its tasks."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--gigabytes", type=float, default=4, help="size of the table in GiB")
    parser.add_argument("--shards", type=int, default=4, help="workers of the training job")
    parser.add_argument("--json", type=pathlib.Path, help="file for the results")
    parser.add_argument("--task", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    num_rows, table_mib = int(options.gigabytes * 2**30) // (4 * _WIDTH), options.gigabytes * 1024
    if options.task:
        folder, task = pathlib.Path(options.task[0]), options.task[1]
        return train(folder, num_rows) if task == "train" else export(folder, num_rows, task)
    launcher = [
        sys.executable,
        "-m",
        "tfdist_ext",
        "run",
        "--workers",
        str(options.shards),
        "--",
    ]
    with tempfile.TemporaryDirectory(prefix="export-") as name:
        program = [
            sys.executable,
            "-m",
            "benchmarks.export",
            "--gigabytes",
            str(options.gigabytes),
            "--task",
            name,
        ]
        for command in ([*launcher, *program, "train"], *([*program, dtype] for dtype in _DTYPES)):
            done = subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT_SECONDS)
            if done.returncode:
                raise RuntimeError(
                    f"Task {command[-1]} failed:\n{done.stdout[-6000:]}\n{done.stderr[-6000:]}"
                )
        results = {dtype: json.loads(pathlib.Path(name, f"{dtype}.json").read_text()) for dtype in _DTYPES}
    print(
        f"Table: {table_mib:.0f} MiB on {options.shards} shards. Errors are relative to a row's largest value."
    )
    print("dtype      size MiB  of float32  idle MiB  peak MiB  of table  seconds    error")
    for dtype, one in results.items():
        print(
            f"{dtype:9}{one['size_mib']:10.0f}{one['size_mib'] / results['float32']['size_mib']:12.3f}"
            f"{one['idle_mib']:10.0f}{one['peak_mib']:10.0f}{one['peak_mib'] / table_mib:10.2f}"
            f"{one['seconds']:9.1f}{one['error']:9.5f}"
        )
    if options.json:
        options.json.write_text(json.dumps({"results": results}, indent=1))


if __name__ == "__main__":
    main()
