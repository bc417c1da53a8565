"""Shows where a worker's step goes, by the CPU time of its threads: `python -m benchmarks.scaling.profile`."""

from __future__ import annotations

import argparse
import collections
import contextlib
import os
import pathlib
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence

from benchmarks.scaling.runs import RUNS, start, steps_per_round
from benchmarks.scaling.tasks import Task, run_round
from benchmarks.scaling.workloads import TABLE_RUNS, WARMUP_STEPS, WORKLOADS

PARTS = ("kernels", "input", "network", "Python", "idle")
_PREFIXES = {
    "tf_data": "input",
    "ZMQbg": "network",
    "grpc": "network",
    "tf_grpc": "network",
    "tf_": "kernels",
}


def part_of(thread_name: str) -> str:
    """Returns the part of a step that a thread works on. The ring's additions run in a Python thread."""
    return next((part for prefix, part in _PREFIXES.items() if thread_name.startswith(prefix)), "Python")


def _cpu_seconds(tasks: Iterable[Task]) -> dict[tuple[str, str], float]:
    seconds = {}
    for pid in (pid for task in tasks for pid in task.pids):
        for path in pathlib.Path(f"/proc/{pid}/task").glob("*/stat"):
            with contextlib.suppress(OSError):  # The thread has ended.
                name, _, rest = path.read_text().partition("(")[2].rpartition(")")
                ticks = sum(map(int, rest.split()[11:13]))
                seconds[part_of(name), path.parent.name] = ticks / os.sysconf("SC_CLK_TCK")
    return seconds


def profile(name: str, kind: str, num_rounds: int) -> Mapping[str, float]:
    """Returns the seconds of each part of a step, per core."""
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        tasks = start(stack, name, "plain", folder, True)
        tasks[0].result()
        if kind != "plain":
            started = start(stack, name, kind, folder, True)
            for task in started[-1:] if kind == "servers" else started:
                task.result()
            tasks = [*tasks, *started] if kind == "limit" else started
        paced, steps = tasks[-1:] if kind == "servers" else tasks, num_rounds * steps_per_round(name, kind)
        run_round(paced, 2)
        before, began = _cpu_seconds(tasks), time.perf_counter()
        run_round(paced, steps)
        elapsed, after = time.perf_counter() - began, _cpu_seconds(tasks)
    cores = RUNS[kind].num_cores
    steps_per_core = (steps + min(steps, WARMUP_STEPS)) / (cores if kind == "servers" else 1)
    parts: dict[str, float] = collections.defaultdict(float)
    for key, seconds in after.items():
        parts[key[0]] += (seconds - before.get(key, 0.0)) / cores / steps_per_core
    return {**parts, "idle": elapsed / steps_per_core - sum(parts.values())}


def main(argv: Sequence[str] | None = None) -> None:
    """Prints a table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--workloads", nargs="+", choices=WORKLOADS, default=["towers", "conv", "mlp", "transformer"]
    )
    parser.add_argument(
        "--runs",
        nargs="+",
        choices=["plain", "limit", "synchronous", "mpi", *TABLE_RUNS, "servers"],
        default=["limit", "synchronous"],
    )
    parser.add_argument("--rounds", type=int, default=3, help="length of the measurement (%(default)s)")
    arguments = parser.parse_args(argv)
    print(f"| workload | run | step, ms | {' | '.join(PARTS)} |\n" + "|---" * (3 + len(PARTS)) + "|")
    for name in arguments.workloads:
        for kind in arguments.runs:
            parts = profile(name, kind, arguments.rounds)
            cells = [
                f"{1000 * value:.0f}" for value in (sum(parts.values()), *(parts.get(p, 0.0) for p in PARTS))
            ]
            print(f"| {WORKLOADS[name].title} | {kind} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
