"""Defines the runs of the benchmark, and has them take turns."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from benchmarks.scaling.tasks import Task
from tfdist_ext import Layout
from tfdist_ext._src.cluster.host.ports import ReservedPorts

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


def _start(stack: contextlib.ExitStack, num_workers: int, program: Sequence[str]) -> list[Task]:
    cores, reserved = sorted(os.sched_getaffinity(0)), ReservedPorts(num_workers)
    workers = [f"127.0.0.1:{port}" for port in reserved.ports]
    reserved.release()
    return [
        Task(
            stack,
            ["taskset", "-c", str(cores[index % len(cores)]), *program],
            {"cluster": {"worker": workers}, "task": {"type": "worker", "index": index}},
        )
        for index in range(len(workers))
    ]


def measure(runs: Mapping[str, tuple[int, Sequence[str]]], num_steps: int) -> dict[str, list[Step]]:
    """Returns the first step of each run, which includes tracing, and `num_steps` more.

    Args:
        runs: The number of workers and the command of each run.
        num_steps: The number of timed steps.
    """
    with contextlib.ExitStack() as stack:
        workers, steps = {}, {}
        for name, run in runs.items():
            workers[name] = _start(stack, *run)
            steps[name] = [[task.result() for task in workers[name]]]
        for name in list(runs) * num_steps:
            for task in workers[name]:
                task.request(1)
            steps[name].append([task.result() for task in workers[name]])
    return steps
