"""Times synchronous training on four hosts of unequal speed, beside DDP and the other things that one could do."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import pathlib
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence

from benchmarks.hosts import uneven_workload as workload
from benchmarks.hosts.uneven_workload import MOVING, SLOWDOWNS
from benchmarks.scaling.tasks import Task
from tfdist_ext.testing import lab

_SCRIPT = str(pathlib.Path(__file__).with_name("uneven_script.py"))
_TRAIN = (sys.executable, "-m", "tfdist_ext", "train")
_COMPUTE_SCRIPT = str(pathlib.Path(__file__).with_name("uneven_compute_script.py"))
_MEGABITS, _STEPS_PER_ROUND, _COMPUTE_STEPS_PER_ROUND = 1000, 12, 90
# A run includes starting and compiling on a third of a core.
_DEADLINE_SECONDS = 1200
_OURS, _EVEN, _DDP = "tfdist_ext", "`--shares even`", "DDP"
_FITTED, _WITHOUT = "DDP, best fixed batches", "without the slowest host"
_KERAS = "Keras on PyTorch"

_Results = dict[str, dict[str, float]]


def _run(
    hosts: Mapping[int, lab.Host],
    command: Sequence[str],
    conditions: Sequence[str],
    steps: int,
    ports: Iterator[int],
    prefix: Callable[[int], list[str]] = lambda index: [],
) -> _Results:
    """Returns the result of a contestant under each condition."""
    port = next(ports)
    cluster = {"worker": [f"{host.address}:{port}" for host in hosts.values()]}
    shared = {
        "GLOO_SOCKET_IFNAME": "eth0",
        "TFDIST_EXT_CLUSTER_SECRET": secrets.token_hex(16),
        "BENCHMARK_STEPS": str(steps),
    }
    with contextlib.ExitStack() as stack:
        leader, *_ = [
            Task(
                stack,
                host.command(
                    [
                        "env",
                        f"PYTHONPATH={pathlib.Path(_SCRIPT).parents[2]}",
                        *prefix(index),
                        *command,
                        *conditions,
                    ]
                ),
                {"cluster": cluster, "task": {"type": "worker", "index": rank}},
                {**shared, "BENCHMARK_HOST": str(index)},
            )
            for rank, (index, host) in enumerate(hosts.items())
        ]
        leader.deadline_seconds = _DEADLINE_SECONDS
        return {condition: leader.result() for condition in conditions}


def _run_keras_on_torch(
    hosts: Mapping[int, lab.Host],
    ddp: Sequence[str],
    conditions: Sequence[str],
    steps: int,
    ports: Iterator[int],
) -> _Results:
    python, *module = ddp
    torchrun = [
        python,
        "-m",
        "torch.distributed.run",
        f"--nnodes={len(hosts)}",
        f"--master-addr={hosts[0].address}",
    ]
    command = ["KERAS_BACKEND=torch", *torchrun, *module, "keras"]
    return _run(hosts, command, conditions, steps, ports, lambda index: [f"PET_NODE_RANK={index}"])


def _limit(condition: str) -> float:
    """Returns the step if every host always had its exact share, and communication took no time."""
    slowdowns = (workload.MOVING_SLOWDOWN, 1, 1, 1) if condition == MOVING else SLOWDOWNS[condition]
    per_example = workload.DEPTH * (workload.FORWARD_SECONDS + workload.BACKWARD_SECONDS)
    return workload.BATCH_SIZE * per_example / sum(1 / slowdown for slowdown in slowdowns)


def compare_on_uneven_hosts(options: argparse.Namespace) -> None:
    """Prints a row for each condition."""
    conditions, steps, ports = list(SLOWDOWNS), _STEPS_PER_ROUND * options.rounds, itertools.count(2222)
    steady = [one for one in conditions if max(SLOWDOWNS[one]) > 1]
    with lab.Lab(len(SLOWDOWNS[MOVING])) as network, tempfile.TemporaryDirectory() as folder:
        hosts = dict(enumerate(network.hosts))
        for host in network.hosts:
            host.limit(_MEGABITS)
        results = {
            _OURS: _run(hosts, [*_TRAIN, _SCRIPT], conditions, steps, ports),
            _EVEN: _run(hosts, [*_TRAIN, "--shares", "even", _SCRIPT], ["equal", steady[0]], steps, ports),
            _WITHOUT: {},
        }
        for condition in steady:
            slowdowns = SLOWDOWNS[condition]
            fast = {index: host for index, host in hosts.items() if slowdowns[index] < max(slowdowns)}
            results[_WITHOUT] |= _run(fast, [*_TRAIN, "--shares", "even", _SCRIPT], [condition], steps, ports)
        if options.torch_python:
            ddp = [options.torch_python, "-m", "benchmarks.hosts.uneven_torch", folder]
            results[_DDP] = _run(hosts, [*ddp, "even"], conditions, steps, ports)
            results[_FITTED] = _run(hosts, [*ddp, "fitted"], steady, steps, ports)
            results[_KERAS] = _run_keras_on_torch(hosts, ddp, conditions, steps, ports)
    others = [name for name in (_DDP, _KERAS, _FITTED, _EVEN, _WITHOUT) if name in results]
    print(f"| hosts | limit | {' | '.join([_OURS, *others])} |\n" + "|---" * (3 + len(others)) + "|")
    for condition in conditions:
        ours = results[_OURS][condition]["seconds"]
        cells = [f"{1e3 * _limit(condition):.0f}", f"{1e3 * ours:.0f}"]
        for result in (results[name].get(condition) for name in others):
            cells.append(f"{1e3 * result['seconds']:.0f} ({result['seconds'] / ours:.2f})" if result else "")
        print(f"| {condition} | {' | '.join(cells)} |")
    ratio = results[_OURS][steady[0]]["loss"] / results[_EVEN][steady[0]]["loss"]
    print(f"\nWith one slow host, the loss is {ratio:.7f} times that under even shares.")


def _on_core(index: int) -> list[str]:
    cores = sorted(os.sched_getaffinity(0))
    return ["taskset", "-c", str(cores[index % len(cores)])]


def compare_with_computation(options: argparse.Namespace) -> None:
    """Prints a row for each model, on two hosts with a core each. Busy loops take two thirds of a slow host's."""
    print(
        "| model | hosts | step, ms | with even shares (ratio) | whole run, ratio | changes |\n"
        + "|---" * 6
        + "|"
    )
    script, ports = [_COMPUTE_SCRIPT, str(_COMPUTE_STEPS_PER_ROUND * options.rounds)], itertools.count(2222)
    for name, condition in itertools.product(("convolutional", "transformer"), ("equal", "one slow")):
        with lab.Lab(2) as network, contextlib.ExitStack() as stack:
            for _ in range(0 if condition == "equal" else 2):
                busy = subprocess.Popen([*_on_core(1), "sh", "-c", "while :; do :; done"])
                stack.callback(stack.enter_context(busy).kill)
            hosts = dict(enumerate(network.hosts))
            ours, even = (
                _run(hosts, [*_TRAIN, *flags, *script], [name], 0, ports, _on_core)[name]
                for flags in ([], ["--shares", "even"])
            )
        ratios = {key: even[key] / ours[key] for key in ("seconds", "total")}
        cells = f"{1e3 * even['seconds']:.0f} ({ratios['seconds']:.2f}) | {ratios['total']:.2f}"
        print(
            f"| {name} | {condition} | {1e3 * ours['seconds']:.0f} | {cells} | {ours['changes']} |",
            flush=True,
        )
