"""Measures the throughput of two workers against plain Keras, with one core and a fixed batch size per worker.

All runs of a workload stay alive and take turns, so that drift of the machine affects them alike. MPI, PyTorch and
TorchRec take part if they are installed.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import sys
import tempfile
from collections.abc import Iterator, Sequence
from typing import Any

from benchmarks.machine import write_results
from benchmarks.scaling import report
from benchmarks.scaling.runs import RUNS, is_available, start, steps_per_round
from benchmarks.scaling.tasks import peak_megabytes, run_round
from benchmarks.scaling.workloads import WORKLOADS


def _groups(names: Sequence[str], kinds: Sequence[str]) -> Iterator[list[tuple[str, str]]]:
    """Yields the runs that take turns."""
    for name in names:
        available = [(name, kind) for kind in dict.fromkeys(["plain", *kinds]) if is_available(name, kind)]
        if WORKLOADS[name].table_rows < 10**7:
            yield available
        else:  # All of them together would need about 40 GB.
            paired = [run for run in available if run[1] in ("collection", "no-numba", "sharded", "torchrec")]
            yield from filter(None, [*([run] for run in available if run not in paired), paired])


def measure(runs: Sequence[tuple[str, str]], num_rounds: int, is_tuned: bool) -> list[dict[str, Any]]:
    """Returns a row for each pair of a workload and a kind of run."""
    rows: dict[tuple[str, str], dict[str, Any]] = {}
    paced, workers = {}, {}
    with contextlib.ExitStack() as stack:
        folders = {name: stack.enter_context(tempfile.TemporaryDirectory()) for name in dict(runs)}
        for run in runs:
            name, kind = run
            tasks = start(stack, name, kind, folders[name], is_tuned)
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
                "cores": RUNS[kind].num_cores,
                "first_step_seconds": first,
            }
        rounds = [
            {run: run_round(tasks, steps_per_round(*run)) for run, tasks in paced.items()}
            for _ in range(num_rounds)
        ]
        for run, row in rows.items():
            row.update({key: statistics.median(each[run][key] for each in rounds) for key in rounds[0][run]})
            examples = (1 if run[1] == "servers" else row["cores"]) * WORKLOADS[run[0]].batch_size
            row["rates"] = [examples / each[run]["seconds"] for each in rounds]
            row["examples_per_second"] = examples / row["seconds"]
            row["peak_megabytes"] = peak_megabytes(workers[run])
    return list(rows.values())


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--runs", nargs="+", choices=RUNS, default=list(RUNS))
    parser.add_argument("--rounds", type=int, default=2, help="turns of each run; the median counts")
    parser.add_argument("--untuned", action="store_true", help="keep the default kernels and allocator")
    parser.add_argument("--plot", default="scaling.png", help="file for the plot")
    parser.add_argument("--json", help="file for all measurements")
    options = parser.parse_args(arguments)
    rows = []
    print(report.HEADER)
    for runs in _groups(options.workloads, options.runs):
        for row in measure(runs, options.rounds, not options.untuned):
            rows.append(row)
            plain = next(one for one in rows if one["workload"] == row["workload"])
            row["speedup"] = row["examples_per_second"] / plain["examples_per_second"]
            row["speedups"] = [rate / base for rate, base in zip(row["rates"], plain["rates"], strict=True)]
            print(report.line(row), flush=True)
    print(f"\n{report.comparison(rows)}\n\n{report.projection(rows)}")
    if options.json:
        write_results(options.json, rows)
    report.plot(rows, options.plot)


if __name__ == "__main__":
    main()
