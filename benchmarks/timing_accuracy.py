"""Compares the times that diagnostics report with delays of a known length.

    python -m benchmarks.timing_accuracy [--quick] [--cases compute apply] [--json results.json]

Each case trains on two workers with one injected delay. It prints the ratio of each measured value to the injected
one, which is ideally 1, and the stragglers that were reported. The `network` case limits the bandwidth of hosts in a
`tfdist_ext.testing.lab.Lab`, and is skipped where none can be created.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import subprocess
import sys
import tempfile

from benchmarks.machine import write_results
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.analysis.stragglers import stragglers
from tfdist_ext._src.cluster.run_records.recording.files import read_records
from tfdist_ext.cluster import ClusterSpecification, Task, to_tf_config
from tfdist_ext.testing import lab

STRATEGIES = ("multi_worker", "asynchronous", "bounded", "synchronous")
CASES = ("even", "compute", "apply", "network")
DELAY_SECONDS = 0.1
# The factor by which worker:1 is slower in the `compute` and `network` cases.
FACTOR = 4.0
_MEGABITS_PER_SECOND = 40.0


def record_run(strategy: str, case: str, num_steps: int) -> Run:
    """Trains with one process per task and returns the recorded run."""
    tasks = [Task("worker", 0), Task("worker", 1)]
    if strategy != "multi_worker":
        tasks = [Task("chief", 0), Task("ps", 0), *tasks]
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        hosts = stack.enter_context(lab.Lab(len(tasks))).hosts if case == "network" else []
        if hosts:
            hosts[-2].limit(_MEGABITS_PER_SECOND)
            hosts[-1].limit(_MEGABITS_PER_SECOND / FACTOR)
        reserved = ReservedPorts(len(tasks))
        reserved.release()
        jobs: dict[str, list[str]] = {}
        for task, port, host in itertools.zip_longest(tasks, reserved.ports, hosts):
            jobs.setdefault(task.type, []).append(f"{host.address if host else '127.0.0.1'}:{port}")
        command = [
            sys.executable,
            "-m",
            "benchmarks.timing_accuracy_train",
            strategy,
            case,
            str(num_steps),
            directory,
        ]
        processes = []
        for task, host in itertools.zip_longest(tasks, hosts):
            config = to_tf_config(ClusterSpecification.from_jobs(jobs, task=task))
            process = subprocess.Popen(
                host.command(command) if host else command,
                env={**os.environ, "TF_CONFIG": config, "TF_CPP_MIN_LOG_LEVEL": "3"},
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            processes.append(process)
        for process in processes:
            if code := process.wait(600):
                raise subprocess.CalledProcessError(code, command)
        return Run.of(read_records(directory))


def compare(run: Run, case: str) -> dict[str, float]:
    """Returns the ratios of measured to injected values."""
    injected = {
        "even": {("worker:0", "compute"): 1.0, ("worker:1", "compute"): 1.0},
        "compute": {("worker:0", "compute"): 1.0, ("worker:1", "compute"): FACTOR},
        "apply": {("worker:0", "apply"): 1.0, ("worker:1", "apply"): 1.0},
        "network": {},
    }[case]
    if case == "compute" and run.kind == "steps":
        injected["worker:0", "communication"] = FACTOR - 1
    ratios = {}
    for (task, phase), num_delays in injected.items():
        records = run.windows[task]
        mean = sum(one["seconds"][phase] for one in records) / sum(one["count"] for one in records)
        ratios[f"{task} {phase}"] = mean / (num_delays * DELAY_SECONDS)
    for one in stragglers(run):
        if (one.task, one.phase) == ("worker:1", case):
            ratios["straggler factor"] = one.factor / FACTOR
    return ratios


def main() -> None:
    """Runs the selected cases."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--strategies", nargs="+", choices=STRATEGIES, default=STRATEGIES)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--quick", action="store_true", help="40 steps per worker instead of 120")
    parser.add_argument("--json", help="file for the results")
    arguments = parser.parse_args()
    results = []
    for strategy, case in itertools.product(arguments.strategies, arguments.cases):
        if case == "network" and (reason := lab.why_not()):
            print(f"{strategy}, {case}: skipped. {reason}")
            continue
        run = record_run(strategy, case, 40 if arguments.quick else 120)
        ratios = compare(run, case)
        named = [f"{one.task} {one.phase}" for one in stragglers(run)]
        expected = [f"worker:1 {case}"] if case in ("compute", "network") else []
        print(f"{strategy}, {case}: stragglers {named}, expected {expected}")
        for name, ratio in ratios.items():
            print(f"  {name}: measured / injected = {ratio:.3f}", flush=True)
        results.append({"strategy": strategy, "case": case, "ratios": ratios, "stragglers": named})
    if arguments.json:
        write_results(arguments.json, results)


if __name__ == "__main__":
    main()
