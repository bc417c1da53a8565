"""Measures the throughput and memory of a transformer under each method for large models, against plain Keras.

Every process is pinned to one core, and all runs train on the same global batches. They take turns step by step, so
that drift of the machine affects them alike.
"""

from __future__ import annotations

import argparse
import dataclasses
import functools
import statistics
import sys
from collections.abc import Sequence
from typing import Any

import tfdist_ext
from benchmarks.machine import write_results
from benchmarks.model_parallel.runs import RUNS, Step, measure
from examples.large_model.model import build_model


def summarize(
    name: str, steps: Sequence[Step], plain: Sequence[Step], options: argparse.Namespace
) -> dict[str, Any]:
    """Returns the figures of a run. Times are those of its slowest worker, and sizes those of its largest."""

    def largest(field: str, steps: Sequence[Step] = steps) -> list[float]:
        return [max(worker[field] for worker in step) for step in steps]

    def ratios(field: str) -> list[float]:
        return [base / own for own, base in zip(largest(field), largest(field, plain), strict=True)]

    run, stages = RUNS[name], RUNS[name].layout.pipeline
    (estimate,) = tfdist_ext.estimate_memory(
        functools.partial(
            build_model, options.width, options.blocks, options.micro_batches if stages > 1 else None
        ),
        num_workers=run.num_workers,
        global_batch_size=options.batch_size,
        layout=run.layout,
        shard_optimizer=run.shard_optimizer,
    )
    row = {
        "run": name,
        "seconds": statistics.median(largest("seconds")[1:]),
        "speedups": ratios("seconds")[1:],
        "loss_difference": max(abs(ratio - 1) for ratio in ratios("loss")),
        **{field: largest(field)[-1] for field in ("weight_bytes", "optimizer_bytes", "peak_bytes")},
        "estimate": {**dataclasses.asdict(estimate), "total_bytes": estimate.total_bytes},
        "steps": steps,
    }
    if stages > 1:
        row["bubble"] = statistics.median(map(bubble, steps[1:]))
        row["ideal_bubble"] = (stages - 1) / (options.micro_batches + stages - 1)
    return row


def bubble(stages: Step) -> float:
    """Returns the mean fraction of the time from the first forward to the last backward pass that a stage is idle."""
    seconds = max(stage["ended"] for stage in stages) - min(stage["began"] for stage in stages)
    return 1 - statistics.mean(stage["busy_seconds"] for stage in stages) / seconds


def print_report(rows: Sequence[dict[str, Any]]) -> None:
    """Prints Markdown tables. The first row is plain Keras."""
    print("| run | step, s | throughput | range | relative loss difference |\n" + "|---" * 5 + "|")
    for row in rows:
        speedups = row["speedups"]
        print(
            f"| {RUNS[row['run']].title} | {row['seconds']:.2f} | {statistics.median(speedups):.2f} | "
            f"{min(speedups):.2f} to {max(speedups):.2f} | {row['loss_difference']:.0e} |"
        )
    print(
        "\n| MiB per worker | weights | estimate | optimizer | estimate | added peak RSS | estimated total |"
    )
    print("|---" * 7 + "|")
    for row in rows:
        estimate = {**row["estimate"], "peak_bytes": row["estimate"]["total_bytes"]}
        cells = [
            f"{row[field] / 2**20:,.0f} ({row[field] / rows[0][field]:.2f}) | {estimate[field] / 2**20:,.0f}"
            for field in ("weight_bytes", "optimizer_bytes", "peak_bytes")
        ]
        print(f"| {RUNS[row['run']].title} | {' | '.join(cells)} |")
    for row in rows:
        if "bubble" in row:
            print(f"\nPipeline bubble: {row['bubble']:.1%}; (p-1)/(m+p-1) = {row['ideal_bubble']:.1%}")


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", nargs="+", choices=RUNS, default=list(RUNS))
    parser.add_argument("--width", type=int, default=768, help="a block has 12 x width x width parameters")
    parser.add_argument("--blocks", type=int, default=4, help="transformer layers")
    parser.add_argument("--batch-size", type=int, default=48, help="sequences of 64 tokens per step")
    parser.add_argument("--micro-batches", type=int, default=8, help="for pipeline parallelism")
    parser.add_argument("--steps", type=int, default=2, help="timed steps of each run; the median counts")
    parser.add_argument("--one-at-a-time", action="store_true", help="keep only one run in memory")
    parser.add_argument("--json", help="file for all measurements")
    options = parser.parse_args(arguments)
    names, steps = list(dict.fromkeys(["keras", *options.runs])), {}
    sizes = options.width, options.blocks, options.batch_size, options.micro_batches
    task = [sys.executable, "-m", "benchmarks.model_parallel.task"]
    for group in [[name] for name in names] if options.one_at_a_time else [names]:
        runs = {name: (RUNS[name].num_workers, [*task, name, *map(str, sizes)]) for name in group}
        steps.update(measure(runs, options.steps))
    rows = [summarize(name, steps[name], steps["keras"], options) for name in names]
    print_report(rows)
    if options.json:
        write_results(options.json, rows)


if __name__ == "__main__":
    main()
