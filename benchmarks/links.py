"""Measures what encryption costs and what 16-bit transfer saves in an all-reduce between two hosts.

    TFDIST_EXT_LAB=1 python -m benchmarks.links

The hosts are network namespaces, which need root. Each has one worker, pinned to its own core. The variants take turns,
and each sums float32 gradients in a `tf.function`, so the times include packing and casts.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import secrets
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

from tfdist_ext.testing import lab

# By variant: whether it is encrypted, and its transfer dtype.
_VARIANTS = {
    "plain": (False, None),
    "encrypted": (True, None),
    "float32": (False, None),
    "bfloat16": (False, "bfloat16"),
    "float16": (False, "float16"),
}
_NUM_GRADIENTS = 8
_BYTES_PER_PACK = 8 << 20
_WARMUP_ROUNDS = 2
_FIRST_PORT = 2222
_TIMEOUT_SECONDS = 300.0


def _build_step(group: Any, dtype: str | None) -> Callable[..., Any]:
    import tensorflow as tf

    from tfdist_ext._src.collectives.host_ops import HostCollectives
    from tfdist_ext._src.collectives.rounded_sums import RoundedSums

    host = HostCollectives(group, _BYTES_PER_PACK, lambda error: None)
    if dtype is None:
        return tf.function(lambda gradients: host.sum(gradients, "gradients"), autograph=False)
    sums = RoundedSums(host, tf.as_dtype(dtype))
    return tf.function(
        lambda gradients: sums.sum_step([[g] for g in gradients], "gradients", len(gradients)),
        autograph=False,
    )


def _work(
    rank: int, hosts: list[str], secret: str, variants: list[str], megabytes: float, rounds: int
) -> None:
    """Prints the elapsed and CPU seconds of every round of each variant as JSON."""
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[rank % len(cores)]})
    import numpy as np
    import tensorflow as tf

    from tfdist_ext.collectives import ProcessGroup

    shape = (_NUM_GRADIENTS, round(megabytes * 1e6 / 4 / _NUM_GRADIENTS))
    values = np.random.default_rng(0).standard_normal(shape, np.float32)
    gradients = [tf.constant(row * (rank + 1)) for row in values]
    times: dict[str, list[tuple[float, float]]] = {variant: [] for variant in variants}
    with contextlib.ExitStack() as stack:
        steps = {}
        for port, variant in enumerate(variants, _FIRST_PORT):
            is_encrypted, dtype = _VARIANTS[variant]
            group = ProcessGroup.connect(
                [f"{host}:{port}" for host in hosts],
                rank,
                task_names=["worker:0", "worker:1"],
                secret=secret if is_encrypted else None,
                insecure=not is_encrypted,
            )
            stack.callback(group.close)
            steps[variant] = _build_step(group, dtype)
            for _ in range(_WARMUP_ROUNDS):
                # Two roundings to 8 significant bits.
                np.testing.assert_allclose(steps[variant](gradients)[0], 3 * values[0], rtol=2**-7, atol=1e-6)
        for _ in range(rounds):
            for variant, step in steps.items():
                group.barrier("start")
                began, cpu_began = time.perf_counter(), time.process_time()
                step(gradients)
                group.barrier("end")
                times[variant].append((time.perf_counter() - began, time.process_time() - cpu_began))
    print(json.dumps(times))


def measure(
    hosts: Sequence[lab.Host], variants: list[str], megabytes: float, rounds: int
) -> dict[str, tuple[float, ...]]:
    """Returns the median elapsed and CPU seconds per worker of one all-reduce, by variant."""
    job = [[host.address for host in hosts], secrets.token_hex(32), variants, megabytes, rounds]
    with contextlib.ExitStack() as stack:
        workers = []
        for rank, host in enumerate(hosts):
            command = [sys.executable, "-m", "benchmarks.links", "--worker", json.dumps([rank, *job])]
            workers.append(
                stack.enter_context(subprocess.Popen(host.command(command), stdout=subprocess.PIPE))
            )
            stack.callback(workers[-1].kill)
        outputs = [worker.communicate(timeout=_TIMEOUT_SECONDS)[0] for worker in workers]
    if any(worker.returncode for worker in workers):
        raise RuntimeError(f"The workers exited with {[worker.returncode for worker in workers]}.")
    first, second = (json.loads(output.splitlines()[-1]) for output in outputs)
    return {
        name: tuple(map(statistics.median, zip(*first[name], *second[name], strict=True)))
        for name in variants
    }


def _print_table(title: str, results: dict[str, tuple[float, ...]]) -> None:
    baseline = next(iter(results.values()))[0]
    print(f"\n| {title} | ms | CPU ms per worker | relative time | speedup |\n|---|---|---|---|---|")
    for name, (seconds, cpu_seconds) in results.items():
        ratios = f"{seconds / baseline:.2f} | {baseline / seconds:.2f}"
        print(f"| {name} | {1000 * seconds:.1f} | {1000 * cpu_seconds:.1f} | {ratios} |", flush=True)


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs both comparisons and prints a table for each."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--megabytes", type=float, default=34.0, help="size of the gradients in float32")
    parser.add_argument("--megabits", type=float, default=1000.0, help="rate of the limited link per second")
    parser.add_argument("--rounds", type=int, default=15, help="measurements of each variant")
    parser.add_argument("--worker", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.worker:
        _work(*options.worker)
        return
    if min(options.megabytes, options.megabits, options.rounds) <= 0:
        parser.error("--megabytes, --megabits and --rounds must be positive")
    if reason := lab.why_not():
        sys.exit(reason)
    print(f"All-reduce of {options.megabytes:g} MB between two hosts; median of {options.rounds} rounds.")
    size = options.megabytes, options.rounds
    with lab.Lab(2) as network:
        _print_table("unlimited link", measure(network.hosts, ["plain", "encrypted"], *size))
        for host in network.hosts:
            host.limit(options.megabits)
        results = measure(network.hosts, ["float32", "bfloat16", "float16"], *size)
        _print_table(f"{options.megabits:g} Mbit/s", results)


if __name__ == "__main__":
    main()
