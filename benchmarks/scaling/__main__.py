"""Measures the throughput of two workers against plain Keras, with one core and a fixed batch size per worker.

All runs of a workload stay alive and take turns, so that drift of the machine affects them alike. PyTorch takes part if
it is installed.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import statistics
import sys
import tempfile
from collections.abc import Sequence
from typing import Any

from benchmarks.machine import write_results
from benchmarks.scaling import report
from benchmarks.scaling.tasks import Task, command, run_round
from benchmarks.scaling.workloads import WORKLOADS
from tfdist_ext.cluster.ports import ReservedPorts


def _start(stack: contextlib.ExitStack, name: str, kind: str, folder: str) -> list[Task]:
    """Starts the tasks of a run: the workers, followed by the server and the chief if there are any."""
    if kind in ("plain", "torch", "limit"):
        return [Task(stack, command([int(kind == "limit")], name, kind, folder))]
    reserved = ReservedPorts(4)
    addresses = [f"127.0.0.1:{port}" for port in reserved.ports]
    reserved.release()
    cluster = {
        "worker": addresses[:2],
        **({"ps": addresses[2:3], "chief": addresses[3:]} if kind == "servers" else {}),
    }
    return [
        Task(
            stack,
            command([index] if job == "worker" else [0, 1], name, kind, folder),
            {"cluster": cluster, "task": {"type": job, "index": index}},
        )
        for job, members in cluster.items()
        for index in range(len(members))
    ]


def measure(name: str, kinds: Sequence[str], num_rounds: int) -> list[dict[str, Any]]:
    """Returns a row for plain Keras and for each other kind of run."""
    workload, rows, paced, workers = WORKLOADS[name], {}, {}, {}
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        for kind in dict.fromkeys(["plain", *kinds]):
            tasks = _start(stack, name, kind, folder)
            reporting = tasks[-1:] if kind == "servers" else tasks
            try:
                first = max(task.result()["seconds"] for task in reporting)
            except RuntimeError as error:
                if kind != "stock":
                    raise
                print(f"Stock TensorFlow cannot run {name}: {error}", file=sys.stderr)
                continue
            workers[kind] = tasks[:2] + (workers["plain"] if kind == "limit" else [])
            paced[kind] = workers[kind] if kind == "limit" else reporting
            rows[kind] = {
                "workload": name,
                "kind": kind,
                "cores": len(workers[kind]),
                "first_step_seconds": first,
            }
        # A step of the parameter servers is the batch of one worker.
        rounds = [
            {
                kind: run_round(tasks, workload.steps * (2 if kind == "servers" else 1))
                for kind, tasks in paced.items()
            }
            for _ in range(num_rounds)
        ]
        for kind, row in rows.items():
            medians = {key: statistics.median(each[kind][key] for each in rounds) for key in rounds[0][kind]}
            speedups = [
                len(paced[kind]) * each["plain"]["seconds"] / each[kind]["seconds"] for each in rounds
            ]
            rate = len(paced[kind]) * workload.batch_size / medians["seconds"]
            baseline = workload.batch_size / statistics.median(each["plain"]["seconds"] for each in rounds)
            row.update(medians, examples_per_second=rate, speedup=rate / baseline, speedups=speedups)
            row["peak_megabytes"] = max(task.peak_megabytes() for task in workers[kind])
    return list(rows.values())


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--runs", nargs="+", choices=report.TITLES, default=list(report.TITLES))
    parser.add_argument("--rounds", type=int, default=3, help="turns of each run; the median counts")
    parser.add_argument("--plot", default="scaling.png", help="file for the plot")
    parser.add_argument("--json", help="file for all measurements")
    options = parser.parse_args(arguments)
    rows = []
    print(report.HEADER)
    for name in options.workloads:
        has_torch = WORKLOADS[name].has_torch and importlib.util.find_spec("torch") is not None
        for row in measure(
            name, [k for k in options.runs if has_torch or k not in ("torch", "ddp")], options.rounds
        ):
            rows.append(row)
            print(report.line(row), flush=True)
    print("\n" + report.projection(rows))
    if options.json:
        write_results(options.json, rows)
    report.plot(rows, options.plot)


if __name__ == "__main__":
    main()
