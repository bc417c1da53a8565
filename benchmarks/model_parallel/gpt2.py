"""Measures memory and throughput of fine-tuning the 12-layer GPT-2 with AdamW, beside PyTorch's FSDP2 over Gloo.

Every process is pinned to one core. Data parallelism and sharded weights on two workers take turns step by step. The
other runs follow one at a time, since all together would need 30 GB. Requires the `hub` extra.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Mapping, Sequence

from benchmarks.machine import write_results
from benchmarks.model_parallel.runs import Step, measure

# By name: the title, the number of workers, and the method. The first two are the baselines of memory and throughput.
KERAS = {
    "keras": ("Plain Keras", 1, "plain"),
    "data": ("Data parallel, 2 workers", 2, "data"),
    "optimizer": ("`shard_optimizer`, 2 workers", 2, "shard_optimizer"),
    "weights": ("`shard_weights`, 2 workers", 2, "shard_weights"),
    "weights4": ("`shard_weights`, 4 workers", 4, "shard_weights"),
}
TORCH = {
    "torch": ("Plain PyTorch", 1, "plain"),
    "ddp": ("DistributedDataParallel, 2 workers", 2, "data"),
    "fsdp": ("FSDP2, 2 workers", 2, "shard_weights"),
    "fsdp4": ("FSDP2, 4 workers", 4, "shard_weights"),
}

IN_TURNS = "data", "weights", "ddp", "fsdp"


def print_rows(titles: Sequence[str], runs: Sequence[Sequence[Step]]) -> None:
    """Prints the rows of one framework. Times are those of the slowest worker, and sizes those of the largest."""

    def largest(field: str, steps: Sequence[Step]) -> list[float]:
        return [max(worker[field] for worker in step) for step in steps]

    plain, parallel = runs[0], runs[min(1, len(runs) - 1)]
    for title, steps in zip(titles, runs, strict=True):
        peak, seconds = largest("peak_bytes", steps)[-1], largest("seconds", steps)[1:]
        speeds = [base / own for base, own in zip(largest("seconds", parallel)[1:], seconds, strict=True)]
        losses = zip(largest("loss", steps), largest("loss", plain), strict=True)
        print(
            f"| {title} | {peak / 2**20:,.0f} | {peak / largest('peak_bytes', plain)[-1]:.2f} | "
            f"{statistics.median(seconds):.2f} | {statistics.median(speeds):.2f} | "
            f"{max(abs(own / base - 1) for own, base in losses):.0e} |",
            flush=True,
        )


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", nargs="*", choices=KERAS, default=list(KERAS))
    parser.add_argument(
        "--preset", default="hf://openai-community/gpt2", help="loaded in the strategy's scope"
    )
    parser.add_argument("--batch-size", type=int, default=4, help="sequences of 128 tokens per step")
    parser.add_argument("--steps", type=int, default=4, help="timed steps of each run; the median counts")
    parser.add_argument("--torch-python", help="an interpreter that has PyTorch, for the comparison")
    parser.add_argument("--json", help="file for all measurements")
    options, results = parser.parse_args(arguments), {}
    frameworks: list[tuple[Mapping[str, tuple[str, int, str]], list[str]]] = [
        ({name: KERAS[name] for name in options.runs}, [sys.executable, "-m", f"{__package__}.gpt2_keras"]),
        (TORCH if options.torch_python else {}, [options.torch_python, "-m", f"{__package__}.gpt2_torch"]),
    ]
    print(
        "| run | added peak RSS, MiB | of plain | step, s | throughput of data parallel | loss difference |"
    )
    print("|---" * 6 + "|")
    for runs, task in frameworks:
        commands = {
            name: (num_workers, [*task, method, str(options.batch_size), options.preset])
            for name, (_, num_workers, method) in runs.items()
        }
        steps = measure({name: commands.pop(name) for name in runs if name in IN_TURNS}, options.steps)
        for name, command in commands.items():
            steps |= measure({name: command}, options.steps)
        if runs:
            print_rows([title for title, _, _ in runs.values()], [steps[name] for name in runs])
        results.update(steps)
    if options.json:
        write_results(options.json, [{"run": name, "steps": steps} for name, steps in results.items()])


if __name__ == "__main__":
    main()
