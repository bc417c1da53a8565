"""Measures the throughput of two workers against plain Keras, with one core and a fixed batch size per worker.

All runs of a workload stay alive and take turns, so that drift of the machine affects them alike. PyTorch and TorchRec
take part if they are installed.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import statistics
import sys
import tempfile
from collections.abc import Iterator, Sequence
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


def _steps(name: str, kind: str) -> int:
    if WORKLOADS[name].table_rows and kind == "plain":
        return 1  # Keras copies every table in every step, which takes up to seconds.
    # A step of the parameter servers is the batch of one worker.
    return WORKLOADS[name].steps * (2 if kind == "servers" else 1)


def _groups(names: Sequence[str], kinds: Sequence[str]) -> Iterator[list[tuple[str, str]]]:
    """Yields the runs that take turns: those of one workload, or one kind of run at both table sizes."""
    needs = {"torch": "torch", "ddp": "torch", "torchrec": "torchrec"}
    kinds = [
        k for k in dict.fromkeys(["plain", *kinds]) if k not in needs or importlib.util.find_spec(needs[k])
    ]
    ranking = [name for name in names if WORKLOADS[name].table_rows]
    for name in names:
        omitted = ("sharded", "torchrec") if WORKLOADS[name].has_torch else ("sharded", *needs)
        if name not in ranking:
            yield [(name, kind) for kind in kinds if kind not in omitted]
    # All ranking runs together would need about 40 GB.
    yield from (
        [(name, kind) for name in ranking] for kind in kinds if ranking and kind not in ("stock", "limit")
    )


def measure(runs: Sequence[tuple[str, str]], num_rounds: int) -> list[dict[str, Any]]:
    """Returns a row for each pair of a workload and a kind of run."""
    rows: dict[tuple[str, str], dict[str, Any]] = {}
    paced, workers = {}, {}
    with contextlib.ExitStack() as stack:
        folders = {name: stack.enter_context(tempfile.TemporaryDirectory()) for name in dict(runs)}
        for run in runs:
            name, kind = run
            tasks = _start(stack, name, kind, folders[name])
            reporting = tasks[-1:] if kind == "servers" else tasks
            try:
                first = max(task.result()["seconds"] for task in reporting)
            except RuntimeError as error:
                if kind != "stock":
                    raise
                print(f"Stock TensorFlow cannot run {name}: {error}", file=sys.stderr)
                continue
            workers[run] = tasks + (workers[name, "plain"] if kind == "limit" else [])
            paced[run] = workers[run] if kind == "limit" else reporting
            rows[run] = {
                "workload": name,
                "kind": kind,
                "cores": len(workers[run][:2]),
                "first_step_seconds": first,
            }
        rounds = [
            {run: run_round(tasks, _steps(*run)) for run, tasks in paced.items()} for _ in range(num_rounds)
        ]
        for run, row in rows.items():
            row.update({key: statistics.median(each[run][key] for each in rounds) for key in rounds[0][run]})
            examples = len(paced[run]) * WORKLOADS[run[0]].batch_size
            row["rates"] = [examples / each[run]["seconds"] for each in rounds]
            row["examples_per_second"] = examples / row["seconds"]
            row["peak_megabytes"] = max(task.peak_megabytes() for task in workers[run])
    return list(rows.values())


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--runs", nargs="+", choices=report.TITLES, default=list(report.TITLES))
    parser.add_argument("--rounds", type=int, default=2, help="turns of each run; the median counts")
    parser.add_argument("--plot", default="scaling.png", help="file for the plot")
    parser.add_argument("--json", help="file for all measurements")
    options = parser.parse_args(arguments)
    rows = []
    print(report.HEADER)
    for runs in _groups(options.workloads, options.runs):
        for row in measure(runs, options.rounds):
            rows.append(row)
            plain = next(one for one in rows if one["workload"] == row["workload"])
            row["speedup"] = row["examples_per_second"] / plain["examples_per_second"]
            row["speedups"] = [rate / base for rate, base in zip(row["rates"], plain["rates"], strict=True)]
            print(report.line(row), flush=True)
    print("\n" + report.projection(rows))
    if options.json:
        write_results(options.json, rows)
    report.plot(rows, options.plot)


if __name__ == "__main__":
    main()
