"""Compares elastic regrouping with a restart of all workers after the chief is killed."""

from __future__ import annotations

import argparse
import itertools
import json
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from typing import Any

from benchmarks.machine import write_results
from benchmarks.scaling.workloads import WORKLOADS

_DEADLINE_SECONDS = 600
# The first steps include tracing and a checkpoint.
_UNTIMED_STEPS = 6

Step = dict[str, Any]


def measure(workload: str, num_workers: int, kill_step: int, *, is_elastic: bool) -> dict[str, float]:
    """Runs one job under the launcher until the killed worker trains again, and returns its figures."""
    flags = (
        ["--elastic", f"{num_workers - 1}:{num_workers}"] if is_elastic else ["--workers", str(num_workers)]
    )
    launcher = [sys.executable, "-m", "tfdist_ext", "run", *flags, "--max-restarts", "1"]
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile("w+") as output:
        task = [sys.executable, "-m", "benchmarks.elastic_task", workload, folder, str(kill_step)]
        command = [*launcher, "--restart-backoff-seconds", "0", "--", *task]
        if workload in ("jpeg", "records"):  # The workers must not write the files at the same time.
            code = f"from benchmarks.scaling.keras_task import JOBS; JOBS[{workload!r}](1, {folder!r})"
            subprocess.run([sys.executable, "-c", code], check=True, stdout=output, stderr=output)
        with subprocess.Popen(command, stdout=output, stderr=output) as job:
            try:
                deadline = time.monotonic() + _DEADLINE_SECONDS
                while (figures := _figures(pathlib.Path(folder), kill_step)) is None:
                    if job.poll() is not None or time.monotonic() > deadline:
                        output.seek(0)
                        raise RuntimeError(f"The job failed or timed out:\n{output.read()[-4000:]}")
                    time.sleep(0.5)
                return figures
            finally:
                job.terminate()


def _figures(folder: pathlib.Path, kill_step: int) -> dict[str, float] | None:
    if not (marker := folder / "killed").exists() or not marker.read_text():
        return None
    killed_at = float(marker.read_text())
    lines = (line for path in folder.glob("steps-*") for line in path.read_text().split("\n")[:-1])
    steps = sorted(map(json.loads, lines), key=lambda step: step["at"])
    if sum(step["worker"] == 0 and step["at"] > killed_at for step in steps) < 2:
        return None
    return summarize([step for step in steps if step["worker"] == 1], killed_at, kill_step)


def summarize(steps: Sequence[Step], killed_at: float, kill_step: int) -> dict[str, float]:
    """Returns the figures of a surviving worker, whose steps include those of its restarted process."""
    count = next(index for index, step in enumerate(steps) if step["step"] == kill_step) + 1
    before, after = steps[_UNTIMED_STEPS:count], steps[count:]
    return {
        "step_seconds": statistics.median(b["at"] - a["at"] for a, b in itertools.pairwise(before)),
        "messages_per_step": (before[-1]["messages"] - before[0]["messages"]) / (len(before) - 1),
        "recovery_seconds": after[0]["at"] - killed_at,
        "longest_later_step_seconds": max(
            (b["at"] - a["at"] for a, b in itertools.pairwise(after)), default=0.0
        ),
    }


def main(argv: Sequence[str] | None = None) -> None:
    """Prints a table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--workloads", nargs="+", choices=WORKLOADS, default=["jpeg", "mlp", "transformer", "ranking"]
    )
    parser.add_argument("--workers", type=int, default=3, help="at least 3 (%(default)s)")
    parser.add_argument("--kill-step", type=int, default=26, help="at least 10 (%(default)s)")
    parser.add_argument("--json", metavar="FILE", help="also write the figures to this file")
    arguments = parser.parse_args(argv)
    if arguments.workers < 3 or arguments.kill_step < 10:
        parser.error("--workers must be at least 3, and --kill-step at least 10")
    print(
        "| workload | kill to next step, s: restart / elastic | ratio | step in which the worker rejoins, s "
        "| undisturbed step, ms: plain / elastic | messages per step: plain / elastic |\n" + "|---" * 6 + "|"
    )
    rows = []
    for name in arguments.workloads:
        plain, elastic = (
            measure(name, arguments.workers, arguments.kill_step, is_elastic=one) for one in (False, True)
        )
        rows.append({"workload": name, "restart": plain, "elastic": elastic})
        print(
            f"| {WORKLOADS[name].title} | {plain['recovery_seconds']:.1f} / {elastic['recovery_seconds']:.2f} "
            f"| {elastic['recovery_seconds'] / plain['recovery_seconds']:.3f} "
            f"| {elastic['longest_later_step_seconds']:.1f} "
            f"| {1000 * plain['step_seconds']:.0f} / {1000 * elastic['step_seconds']:.0f} "
            f"| {plain['messages_per_step']:.1f} / {elastic['messages_per_step']:.1f} |",
            flush=True,
        )
    if arguments.json:
        write_results(arguments.json, rows)


if __name__ == "__main__":
    main()
