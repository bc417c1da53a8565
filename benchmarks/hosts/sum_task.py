"""One worker that times all-reduces: `python -m benchmarks.hosts.sum_task ours|gloo FOLDER`.

A request is a number of bytes, a number of repetitions, and optionally one of `ALGORITHMS`.
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from benchmarks.scaling.workloads import PREFIX

ALGORITHMS = ("direct", "star", "binomial", "chain")
# Takes a buffer and the algorithm.
_AllReduce = Callable[[np.ndarray, str], object]


def _ours() -> tuple[_AllReduce, Callable[[], object]]:
    from tfdist_ext._src.collectives import trees
    from tfdist_ext.collectives import ProcessGroup

    config = json.loads(os.environ["TF_CONFIG"])
    addresses, secret = config["cluster"]["worker"], os.environ["TFDIST_EXT_CLUSTER_SECRET"]
    group: Any = ProcessGroup.connect(
        addresses,
        config["task"]["index"],
        task_names=addresses,
        secret=secret,
        peer_timeout_seconds=60,
    )

    def all_reduce(buffer: np.ndarray, algorithm: str) -> None:
        if algorithm:
            group._algorithms._is_small = lambda _: algorithm == "direct"
            group._algorithms._shape = lambda *_: getattr(trees, algorithm)
        group.submit_all_reduce(buffer, name="values").result()

    return all_reduce, lambda: group.barrier("start")


def _gloo(folder: str) -> tuple[_AllReduce, Callable[[], object]]:
    import torch

    from benchmarks.scaling.torch_task import join

    torch.set_num_threads(1)
    join(f"{folder}/gloo")
    return lambda buffer, _: torch.distributed.all_reduce(torch.from_numpy(buffer)), torch.distributed.barrier


def main(kind: str, folder: str) -> None:
    """Reports the median time for each request."""
    all_reduce, barrier = _gloo(folder) if kind == "gloo" else _ours()
    request = "1 1"
    while request:
        num_bytes, repetitions, *algorithm = request.split()
        buffer, times = np.zeros(int(num_bytes) // 4 or 1, np.float32), []
        for _ in range(int(repetitions)):
            barrier()
            start = time.perf_counter()
            all_reduce(buffer, "".join(algorithm))
            times.append(time.perf_counter() - start)
        barrier()
        print(PREFIX + json.dumps({"seconds": statistics.median(times)}), flush=True)
        request = sys.stdin.readline()


if __name__ == "__main__":
    main(*sys.argv[1:])
