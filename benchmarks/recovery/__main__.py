"""Measures the cost of a killed task, of being ready for one, of a start, and of many calls of `fit`.

    python -m benchmarks.recovery --torch-python PYTHON [--parts failures healthy start fits] [--json PATH]

`failures` runs three workers that save every 100 steps, and kills one task after step 170. The pause lasts until the
next step, and the loss until the job has passed the step of the kill. The delay is how much later the job reaches its
last step than it would have at its speed before the kill.
"""

from __future__ import annotations

import argparse
import concurrent.futures
import json
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import psutil

from benchmarks.machine import write_results
from tfdist_ext._src.cluster.host.ports import ReservedPorts

_KERAS, _TORCH = (str(pathlib.Path(__file__).with_name(f"{name}_script.py")) for name in ("keras", "torch"))
_TRAIN = [sys.executable, "-m", "tfdist_ext", "train", "--seed", "1"]
_INTERVAL, _KILLED_AFTER, _DEADLINE_SECONDS = "100", 170, 900
# The flags, the model and the victim.
_JOBS = {
    "follower": ("--workers 3", "residual", "worker:1"),
    "leader": ("--workers 3", "residual", "worker:0"),
    "follower, all restart": ("--workers 3 --shares even", "residual", "worker:1"),
    "follower, --elastic": ("--elastic 2:3", "residual", "worker:1"),
    "leader, --elastic": ("--elastic 2:3", "residual", "worker:0"),
    "sharded table": ("--workers 3 --shard-tables", "tables", "worker:1"),
    "parameter server": ("--workers 3 --ps 1", "residual", "ps:0"),
}
Row = dict[str, Any]


def summarize(steps: Sequence[tuple[float, int]], step_seconds: float) -> dict[str, float]:
    """Returns the figures of a job, given the time since the kill and the number of each later step, and its pace."""
    # A survivor may still report the step that was running.
    is_late = len(steps) > 1 and steps[0][1] == _KILLED_AFTER + 1 and steps[1][0] > 2 * steps[0][0] + 0.5
    resumed = steps[is_late:]
    return {
        "pause_seconds": resumed[0][0],
        "lost_seconds": next(seconds for seconds, step in resumed if step > _KILLED_AFTER + 1),
        "delay_seconds": steps[-1][0] - (steps[-1][1] - _KILLED_AFTER) * step_seconds,
        "repeated_steps": max(0, _KILLED_AFTER + 1 - resumed[0][1]),
    }


def _task_of(variables: Mapping[str, str]) -> str:
    task = json.loads(variables.get("TF_CONFIG", "{}")).get("task")
    return f"{task['type']}:{task['index']}" if task else f"worker:{variables.get('RANK')}"


def _with_a_kill(command: Sequence[str], victim: str) -> dict[str, float]:
    output, steps, killed_at, healthy = [], [], None, []
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(
            ["timeout", str(_DEADLINE_SECONDS), *command], cwd=folder, text=True, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, env={**os.environ, "GLOO_SOCKET_IFNAME": "lo"},
        ) as job,
    ):  # fmt: skip
        for line in job.stdout or ():
            output.append(line)
            if not (found := re.search(r"STEP (\d+)", line)):
                continue
            if killed_at is not None:
                steps.append((time.monotonic() - killed_at, int(found[1])))
                continue
            healthy.append(time.monotonic())
            if int(found[1]) == _KILLED_AFTER:
                tasks = psutil.Process(job.pid).children(recursive=True)
                next(task for task in tasks if _task_of(task.environ()) == victim).kill()
                killed_at = time.monotonic()
    if job.returncode:
        raise RuntimeError(f"The job failed:\n{''.join(output[-30:])}")
    return summarize(steps, (healthy[-1] - healthy[-151]) / 150)


def _failures(torch_python: str | None) -> Iterator[Row]:
    if torch_python is None:
        raise SystemExit("The part `failures` needs --torch-python.")
    reserved = ReservedPorts(1)
    reserved.release()
    torchrun = (
        f"-m torch.distributed.run --nproc-per-node 3 --max-restarts 3 --master-port {reserved.ports[0]}"
    )
    rival = _with_a_kill([torch_python, *torchrun.split(), _TORCH, _INTERVAL], "worker:1")
    yield {"case": "torchrun", **rival}
    saving = ["--checkpoints", "run", "--checkpoint-every", _INTERVAL, "--max-restarts", "3"]
    for case, (flags, model, victim) in _JOBS.items():
        own = _with_a_kill([*_TRAIN, *saving, *flags.split(), _KERAS, model], victim)
        ratios = {
            f"{name}_ratio": own[f"{name}_seconds"] / rival[f"{name}_seconds"]
            for name in ("pause", "lost", "delay")
        }
        yield {"case": case, **own, **ratios}


def _printed(command: Sequence[str], label: str) -> list[float]:
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run(
            command, cwd=folder, text=True, capture_output=True, check=True, timeout=_DEADLINE_SECONDS
        )
    return list(map(float, re.findall(rf"(?m)^{label} (\S+)", done.stdout)))


def _healthy(_: str | None) -> Iterator[Row]:
    def epoch_seconds(flags: str) -> float:
        times = _printed([*_TRAIN, "--workers", "2", *flags.split(), _KERAS, "epochs"], "BEGIN")
        return (times[-1] - times[1]) / (len(times) - 2)  # The first epoch traces.

    pairs = [(epoch_seconds(""), epoch_seconds("--checkpoints run --max-restarts 3")) for _ in range(3)]
    ratios = sorted(ready / plain for plain, ready in pairs)
    yield {
        "case": "epoch with --checkpoints and --max-restarts, over one without",
        "plain_seconds": statistics.median(plain for plain, _ in pairs),
        **dict(zip(("least_ratio", "ratio", "greatest_ratio"), ratios, strict=True)),
    }


def _start(_: str | None) -> Iterator[Row]:
    for model in ("resnet50", "transformer", "inputs"):
        # Two plain processes run at once, as two workers do, because CPU time depends on the load of the host.
        with concurrent.futures.ThreadPoolExecutor() as pool:
            runs = list(pool.map(_printed, [[sys.executable, _KERAS, model]] * 2, ["CPU"] * 2))
        plain = statistics.mean(run[0] for run in runs)
        (own,) = _printed([*_TRAIN, "--workers", "2", _KERAS, model], "CPU")
        yield {
            "case": f"first step of {model}",
            "keras_seconds": plain,
            "worker_seconds": own,
            "ratio": own / plain,
        }


def _fits(_: str | None) -> Iterator[Row]:
    seconds = _printed([*_TRAIN, "--workers", "1", "--checkpoints", "run", _KERAS, "fits"], "FIT")
    early, late = statistics.median(seconds[2:17]), statistics.median(seconds[-15:])
    yield {
        "case": "200th fit over the 10th",
        "early_seconds": early,
        "late_seconds": late,
        "ratio": late / early,
    }


_PARTS: dict[str, Callable[[str | None], Iterator[Row]]] = {
    "failures": _failures,
    "healthy": _healthy,
    "start": _start,
    "fits": _fits,
}


def main() -> None:
    """Prints one line for each case."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=list(_PARTS))
    parser.add_argument("--torch-python", help="an interpreter with PyTorch")
    parser.add_argument("--json", help="file to write the results to")
    arguments, results = parser.parse_args(), []
    for part in arguments.parts:
        for row in _PARTS[part](arguments.torch_python):
            results.append(row)
            figures = ", ".join(f"{name} {value:.2f}" for name, value in row.items() if name != "case")
            print(f"{row['case']}: {figures}", flush=True)
    if arguments.json:
        write_results(arguments.json, results)


if __name__ == "__main__":
    main()
