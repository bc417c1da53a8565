"""Measures each task's peak memory while a table on four shards is trained, saved, restored and evaluated.

    python -m benchmarks.table_memory [--gigabytes 4] [--optimizer sgd] [--families workers ps]

Each family runs three jobs: training, a restart, and an evaluator. Requires Linux, memory for twice the table and its
slots plus 4 GiB, and three times their size in the temporary directory.
"""

from __future__ import annotations

import argparse
import json
import os
import pathlib
import subprocess
import sys
import tempfile
from typing import Any

_COPIES = {"sgd": 1, "adagrad": 2, "adam": 3}
_TIMEOUT_SECONDS = 1800


def run_job(
    folder: pathlib.Path, family: str, job: str, num_shards: int, options: argparse.Namespace
) -> list[dict[str, Any]]:
    """Runs one job, and returns a record for each phase and task."""
    (folder / job).mkdir()
    command = [sys.executable, "-m", "benchmarks.table_memory_task", str(folder), family, job]
    command += [str(options.gigabytes), options.optimizer, options.layer]
    environment = dict(os.environ)
    if job == "evaluator":
        # An evaluator opens no connection to the cluster.
        task = {"cluster": {"worker": ["127.0.0.1:1"]}, "task": {"type": "evaluator", "index": 0}}
        environment["TF_CONFIG"] = json.dumps(task)
    else:
        shape = ["--workers"] if family == "workers" else ["--chief", "--workers", "1", "--ps"]
        command = [
            sys.executable,
            "-m",
            "tfdist_ext",
            "run",
            *shape,
            str(num_shards),
            "--",
            *command,
        ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT_SECONDS, env=environment)
    if done.returncode:
        raise RuntimeError(f"The {job} job failed:\n{done.stdout[-6000:]}\n{done.stderr[-6000:]}")
    shard_mib = options.gigabytes * 1024 * _COPIES[options.optimizer] / num_shards
    owner = "worker" if family == "workers" else "ps"
    return [
        {**record, "family": family, "job": job, "own_mib": shard_mib * record["task"].startswith(owner)}
        for record in json.loads((folder / job / "peaks.json").read_text())
    ]


def print_table(records: list[dict[str, Any]]) -> None:
    """Prints a row for each phase of a job, and a column for each task."""
    rows: dict[str, str] = {}
    for record in records:
        above = record["peak_mib"] - record["idle_mib"]
        growth = f"{above / record['own_mib']:.2f}x" if record["own_mib"] else f"{above:+.0f}"
        rows.setdefault(record["phase"], f"{record['phase']:20}{record['seconds']:8.1f}")
        rows[record["phase"]] += f"{record['peak_mib']:.0f} ({growth})".rjust(15)
    tasks = "".join(task.rjust(15) for task in dict.fromkeys(record["task"] for record in records))
    title = f"{records[0]['family']}: {records[0]['job']}"
    print(f"\n{title:20} seconds{tasks}", *rows.values(), sep="\n", flush=True)


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--gigabytes", type=float, default=4, help="size of the table in GiB")
    parser.add_argument("--optimizer", choices=list(_COPIES), default="sgd", help="adam is lazy")
    parser.add_argument(
        "--layer", choices=["sharded", "collection"], default="sharded", help="a collection has 8 tables"
    )
    parser.add_argument("--families", nargs="+", choices=["workers", "ps"], default=["workers", "ps"])
    parser.add_argument("--shards", type=int, default=4, help="shards of the training job")
    parser.add_argument("--restart-shards", type=int, default=3, help="shards of the restarted job")
    parser.add_argument("--json", type=pathlib.Path, help="file for the results")
    options = parser.parse_args()
    print("Peak resident memory in MiB (above idle: as a multiple of the task's shards and slots, or in MiB)")
    results = []
    for family in options.families:
        with tempfile.TemporaryDirectory(prefix="table-memory-") as folder:
            for job, num_shards in (
                ("training", options.shards),
                ("restart", options.restart_shards),
                ("evaluator", 1),
            ):
                records = run_job(pathlib.Path(folder), family, job, num_shards, options)
                print_table(records)
                results += records
    peak = max(record["peak_mib"] for record in results)
    print(
        f"\nRestored rows are exact. Highest peak: {peak:.0f} MiB; table: {options.gigabytes * 1024:.0f} MiB."
    )
    if options.json:
        options.json.write_text(json.dumps({"results": results}, indent=1))


if __name__ == "__main__":
    main()
