"""The names and sizes of the workloads, and the timing protocol that all tasks follow."""

from __future__ import annotations

import dataclasses
import json
import sys
import time
from collections.abc import Callable

import numpy as np

PREFIX = "RESULT "
# Steps that are not timed after a pause, during which prefetch buffers have filled.
WARMUP_STEPS = 8


@dataclasses.dataclass(frozen=True)
class Workload:
    """A model with its input: the batch size per worker, and the timed steps per round."""

    title: str
    batch_size: int
    steps: int
    has_torch: bool = False
    table_rows: int = 0
    gains_from_xla: bool = False


WORKLOADS = {
    "jpeg": Workload("JPEG files", 32, 24),
    "records": Workload("TFRecord files", 32, 24),
    "towers": Workload("Two towers", 512, 16),
    "text": Workload("Bucketed text", 64, 24),
    "mixup": Workload("Mixup", 32, 12),
    "conv": Workload("Convolutional network", 32, 12, has_torch=True),
    "mlp": Workload("34 MB MLP", 128, 12, has_torch=True),
    "transformer": Workload("Transformer", 8, 10, has_torch=True, gains_from_xla=True),
    "ranking": Workload("Ranking, 100k rows", 1024, 20, has_torch=True, table_rows=100_000),
    "ranking-large": Workload("Ranking, 1M rows", 1024, 20, has_torch=True, table_rows=1_000_000),
}
NUM_TABLES, TABLE_WIDTH, NUM_DENSE = 26, 16, 13


def clicks(table_rows: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns the Zipf-distributed IDs, the dense features and the labels of the ranking workloads."""
    random, size = np.random.default_rng(0), 32_768
    ids = random.zipf(1.1, (size, NUM_TABLES)) % table_rows
    return (
        ids,
        random.random((size, NUM_DENSE), np.float32),
        random.integers(2, size=(size, 1)).astype("float32"),
    )


class Pacer:
    """Pauses a training loop until the benchmark requests a round of steps on standard input.

    Args:
        counters: Returns running totals, whose increase per step is reported with the time.
    """

    def __init__(self, counters: Callable[[], dict[str, float]] = dict):
        self._counters = counters
        self._steps = self._remaining = 1
        self._start = self._read()

    def _read(self) -> dict[str, float]:
        return {"seconds": time.perf_counter(), "cpu_seconds": time.process_time(), **self._counters()}

    def step_ended(self) -> None:
        """Counts a step, and reports and waits at the end of a round. The first step is a round of its own."""
        self._remaining -= 1
        if self._remaining == self._steps:
            self._start = self._read()
        if self._remaining == 0:
            result = {name: (value - self._start[name]) / self._steps for name, value in self._read().items()}
            print(f"{PREFIX}{json.dumps(result)}\n", end="", flush=True)  # MPI ranks share their output.
            self._steps = int(sys.stdin.readline() or sys.exit())
            self._remaining = self._steps + min(self._steps, WARMUP_STEPS)
