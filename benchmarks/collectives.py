"""How long does an all-reduce take between processes of this machine?

python -m benchmarks.collectives --json results.json
python -m benchmarks.collectives --small    # Small collectives of two workers, relative to plain sockets.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import multiprocessing
import os
import platform
import secrets
import socket
import statistics
import time
from collections.abc import Callable
from typing import Any
from unittest import mock

import numpy as np

from tfdist_ext.collectives import ProcessGroup

_MEBIBYTE = 1 << 20
_PLAIN = "plain sockets"
_CALLS_PER_ROUND = 50
_SMALL_TIMEOUT_SECONDS = 600.0


def free_addresses(count: int) -> list[str]:
    """Returns loopback addresses whose ports were free a moment ago."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    addresses = [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]
    for one in sockets:
        one.close()
    return addresses


def time_all_reduce(addresses, rank, sizes_bytes, repetitions, options, results) -> None:
    """Runs as one worker; rank 0 puts (bytes, seconds of every repetition) into `results`."""
    names = [f"worker:{index}" for index in range(len(addresses))]
    group = ProcessGroup.connect(addresses, rank, task_names=names, **options)
    for num_bytes in sizes_bytes:
        buffer = np.ones(num_bytes // 4, np.float32)
        seconds = []
        for repetition in range(repetitions + 3):
            buffer[:] = 1.0
            group.barrier("begin")
            begin = time.perf_counter()
            group.submit_all_reduce(buffer, name="values").result()
            if repetition >= 3:  # The first ones pay for page faults and TCP's slow start.
                seconds.append(time.perf_counter() - begin)
            if buffer.size and buffer[-1] != len(addresses):
                raise AssertionError(f"The sum is {buffer[-1]} in place of {len(addresses)}.")
        if rank == 0:
            results.put((num_bytes, seconds))
    group.close()


def measure(num_workers: int, sizes_bytes: list[int], repetitions: int, options: dict) -> list[dict]:
    """Returns one result a size, from `num_workers` processes."""
    context = multiprocessing.get_context("spawn")
    results = context.SimpleQueue()
    addresses = free_addresses(num_workers)
    processes = [
        context.Process(
            target=time_all_reduce, args=(addresses, rank, sizes_bytes, repetitions, options, results)
        )
        for rank in range(num_workers)
    ]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    if any(process.exitcode for process in processes):
        raise RuntimeError(f"Workers ended with {[process.exitcode for process in processes]}.")
    rows = []
    for _ in sizes_bytes:
        num_bytes, seconds = results.get()
        rows.append(
            {
                "megabytes": num_bytes / _MEBIBYTE,
                "workers": num_workers,
                "seconds": statistics.median(seconds),
                "fastest_seconds": min(seconds),
                "repetitions": len(seconds),
                "dtype": "float32",
                **options,
            }
        )
    return rows


def _small_calls(group: ProcessGroup, link: socket.socket, num_bytes: int) -> dict[str, Callable[[], object]]:
    own, other = np.zeros((2, num_bytes // 4), np.float32)
    data = own.tobytes()

    def plain() -> np.ndarray:
        for turn in range(2):
            if turn == group.rank:
                link.sendall(own.data)
            else:
                link.recv_into(other.data, num_bytes, socket.MSG_WAITALL)
        return own + other

    return {
        _PLAIN: plain,
        "all_reduce": lambda: group.all_reduce(own, name="values"),
        "submit_all_reduce": lambda: group.submit_all_reduce(own, name="values").result(),
        "all_gather": lambda: group.all_gather(own, name="values"),
        "all_gather_bytes": lambda: group.all_gather_bytes(data, name="values"),
        "broadcast": lambda: group.broadcast(own, name="values"),
        **({"barrier": lambda: group.barrier("values")} if num_bytes < 1024 else {}),
    }


def time_small(
    addresses: list[str], rank: int, link: socket.socket, secret: str, rounds: int, uses_tcp: bool
) -> list[dict[str, Any]]:
    """Runs as one of two workers, on one core. The calls take turns, so that noise affects all alike."""
    if hasattr(os, "sched_setaffinity"):
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[rank % len(cores)]})
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with (
        mock.patch("tfdist_ext._src.collectives.transport.bulk._this_host", lambda: None)
        if uses_tcp
        else contextlib.nullcontext()
    ):
        group = ProcessGroup.connect(addresses, rank, task_names=["worker:0", "worker:1"], secret=secret)
    rows = []
    # Between real hosts, the larger size would use a second connection, which loopback addresses do not get.
    for num_bytes in (512,) if uses_tcp else (512, 400_000):
        calls = _small_calls(group, link, num_bytes)
        seconds: dict[str, list[float]] = {name: [] for name in calls}
        for name, call in list(calls.items()) * rounds:
            for _ in range(_CALLS_PER_ROUND):
                begin = time.perf_counter()
                call()
                seconds[name].append(time.perf_counter() - begin)
        medians = {name: statistics.median(times) for name, times in seconds.items()}
        rows += [
            {"bytes": num_bytes, "call": name, "seconds": median, "ratio": median / medians[_PLAIN]}
            for name, median in medians.items()
        ]
    group.close()
    return rows


def measure_small(rounds: int, uses_tcp: bool) -> list[dict[str, Any]]:
    """Returns the median time of each small collective, and its ratio to a blocking exchange over TCP."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as near,
        server.accept()[0] as far,
        multiprocessing.get_context("spawn").Pool(2) as pool,
    ):
        addresses, secret = free_addresses(2), secrets.token_hex(16)
        tasks = [(addresses, rank, link, secret, rounds, uses_tcp) for rank, link in enumerate((near, far))]
        return pool.starmap_async(time_small, tasks).get(_SMALL_TIMEOUT_SECONDS)[0]


def main() -> None:
    """Measures, shows a table, and writes it as JSON if asked to."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", help="File to write the results to.")
    parser.add_argument("--workers", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--megabytes", type=float, nargs="+", default=[64 / _MEBIBYTE, 0.5, 8, 64])
    parser.add_argument("--repetitions", type=int, default=30)
    parser.add_argument("--ring_chunk_bytes", type=int)
    parser.add_argument("--direct_threshold_bytes", type=int)
    parser.add_argument("--small", action="store_true", help="Compare 512 B and 400 kB with plain sockets.")
    parser.add_argument("--tcp", action="store_true", help="With --small, use TCP, as between hosts.")
    arguments = parser.parse_args()
    options = {
        name: getattr(arguments, name)
        for name in ("ring_chunk_bytes", "direct_threshold_bytes")
        if getattr(arguments, name) is not None
    }
    sizes_bytes = [round(megabytes * _MEBIBYTE) // 4 * 4 for megabytes in arguments.megabytes]
    results = []
    if arguments.small:
        results = measure_small(arguments.repetitions, arguments.tcp)
        for row in results:
            print(
                f"{row['bytes']:7} B  {row['call']:18} {1000 * row['seconds']:6.3f} ms  {row['ratio']:5.1f} x"
            )
    else:
        for num_workers in arguments.workers:
            results += measure(num_workers, sizes_bytes, arguments.repetitions, options)
        for row in results:
            print(
                f"{row['workers']} workers  {row['megabytes']:12.6f} MiB  {1000 * row['seconds']:9.3f} ms  "
                f"(fastest {1000 * row['fastest_seconds']:.3f})"
            )
    if arguments.json:
        machine = {"system": platform.platform(), "cores": os.cpu_count(), "numpy": np.__version__}
        with open(arguments.json, "w", encoding="utf-8") as file:
            json.dump({"machine": machine, "results": results}, file, indent=2)


if __name__ == "__main__":
    main()
