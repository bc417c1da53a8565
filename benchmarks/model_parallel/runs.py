"""Defines the runs of the benchmark, and has them take turns."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.scaling.tasks import Task
from tfdist_ext import Layout
from tfdist_ext.cluster.ports import ReservedPorts

# The report of each worker.
Step = list[dict[str, float]]


class Run(NamedTuple):
    """A method of training."""

    title: str
    num_workers: int
    layout: Layout = Layout()
    shard_optimizer: bool = False


RUNS = {
    "keras": Run("Plain Keras", 1),
    "data": Run("Data parallel", 2),
    "sharded": Run("Sharded optimizer", 2, shard_optimizer=True),
    "tensor": Run("Tensor parallel", 2, Layout(tensor=2)),
    "pipeline": Run("Pipeline parallel", 2, Layout(pipeline=2)),
}


def _start(stack: contextlib.ExitStack, name: str, sizes: Sequence[int]) -> list[Task]:
    cores, reserved = sorted(os.sched_getaffinity(0)), ReservedPorts(RUNS[name].num_workers)
    workers = [f"127.0.0.1:{port}" for port in reserved.ports]
    reserved.release()
    program = [sys.executable, "-m", "benchmarks.model_parallel.task", name, *map(str, sizes)]
    return [
        Task(
            stack,
            ["taskset", "-c", str(cores[index % len(cores)]), *program],
            {"cluster": {"worker": workers}, "task": {"type": "worker", "index": index}},
        )
        for index in range(len(workers))
    ]


def measure(names: Sequence[str], sizes: Sequence[int], num_steps: int) -> dict[str, list[Step]]:
    """Returns the first step of each run, which includes tracing, and `num_steps` more."""
    with contextlib.ExitStack() as stack:
        workers, steps = {}, {}
        for name in names:
            workers[name] = _start(stack, name, sizes)
            steps[name] = [[task.result() for task in workers[name]]]
        for name in list(names) * num_steps:
            for task in workers[name]:
                task.request(1)
            steps[name].append([task.result() for task in workers[name]])
    return steps
