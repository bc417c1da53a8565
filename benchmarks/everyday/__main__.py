"""Times the calls of a small script under `tfdist-ext train`, beside plain Keras and DDP.

    python -m benchmarks.everyday [--torch-python PYTHON] [--rounds 3] [--scale 1]

All runs share two cores and take turns. The tables have medians, and ratios to plain Keras on both cores.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import pathlib
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence

BATCH_SIZE = 128
STEPS_PER_EPOCH = {"mlp": 100, "cnn": 30}
LABELS = {
    "keras": "Keras, both cores",
    "one-core": "Keras, 1 core",
    "workers": "2 workers",
    "servers": "2 workers and a parameter server",
    "ddp": "PyTorch DDP",
}
_TRAIN = ["-m", "tfdist_ext", "train", "--workers", "2"]
_LAUNCHERS = {"workers": _TRAIN, "servers": [*_TRAIN, "--ps", "1"]}


def measure(run: str, model: str, num_steps: int, torch_python: str = sys.executable) -> dict[str, float]:
    """Runs a script, and returns the seconds of its calls."""
    python, name = (torch_python, "torch_script.py") if run == "ddp" else (sys.executable, "keras_script.py")
    script = pathlib.Path(__file__).resolve().with_name(name)
    cores = sorted(os.sched_getaffinity(0))[: 1 if run == "one-core" else 2]
    command = ["taskset", "--cpu-list", ",".join(map(str, cores)), python, *_LAUNCHERS.get(run, ())]
    command += [str(script), model, str(BATCH_SIZE), str(num_steps)]
    began = time.perf_counter()
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=3600, check=False)
    if done.returncode:
        raise RuntimeError(f"The run `{run}` of `{model}` failed:\n{done.stderr}")
    times = json.loads(done.stdout.splitlines()[-1])
    return times if run == "ddp" else times | {"whole script": time.perf_counter() - began}


def table(model: str, rounds: Mapping[str, Sequence[Mapping[str, float]]]) -> str:
    """Returns a Markdown table of the rounds of each run."""
    medians = {
        run: {call: statistics.median(one[call] for one in times) for call in times[0]}
        for run, times in rounds.items()
    }
    calls, plain = list(max(medians.values(), key=len)), medians.get("keras", {})

    def cell(run: str, call: str) -> str:
        if (seconds := medians[run].get(call)) is None:
            return ""
        text = f"{seconds * 1e3:.1f} ms" if call == "step" else f"{seconds:.2f} s"
        return f"{text} ({seconds / plain[call]:.2f})" if plain and run != "keras" else text

    rows = [
        [model.upper(), *calls],
        *([LABELS[run], *(cell(run, call) for call in calls)] for run in medians),
    ]
    lines = [f"| {' | '.join(row)} |" for row in rows]
    lines.insert(1, "|---" * len(rows[0]) + "|")
    if "workers" in medians and "ddp" in medians:
        lines.append(
            f"\nThe workers' step takes {medians['workers']['step'] / medians['ddp']['step']:.2f} times DDP's."
        )
    return "\n".join(lines)


def main() -> None:
    """Prints a table for each model."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--models", nargs="+", choices=STEPS_PER_EPOCH, default=list(STEPS_PER_EPOCH))
    parser.add_argument(
        "--runs", nargs="+", choices=LABELS, help="default: all, but ddp only with --torch-python"
    )
    parser.add_argument("--torch-python", help="a Python interpreter that has PyTorch")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=int, default=1, help="multiplies the number of examples")
    options = parser.parse_args()
    runs = options.runs or [run for run in LABELS if run != "ddp" or options.torch_python]
    torch_python = os.path.abspath(
        shutil.which(options.torch_python or sys.executable) or options.torch_python
    )
    for model in options.models:
        rounds: dict[str, list[dict[str, float]]] = {run: [] for run in runs}
        for _, run in itertools.product(range(options.rounds), runs):
            rounds[run].append(measure(run, model, STEPS_PER_EPOCH[model] * options.scale, torch_python))
        print(f"{table(model, rounds)}\n", flush=True)


if __name__ == "__main__":
    main()
