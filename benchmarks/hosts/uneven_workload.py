"""What the contestants on uneven hosts share: the sizes, how slow each host is, and how steps are timed.

A contestant is a script whose arguments are conditions. It prints one result for each.
"""

from __future__ import annotations

import json
import os
import time

from benchmarks.scaling.workloads import PREFIX

WIDTH, DEPTH, BATCH_SIZE = 384, 4, 128
# For each example and layer.
FORWARD_SECONDS, BACKWARD_SECONDS = 0.0005, 0.001
MOVING, MOVING_SLOWDOWN, MOVING_SECONDS = "moving", 4, 8.0
SLOWDOWNS = {"equal": (1, 1, 1, 1), "one slow": (1, 1, 3, 1), "mixed": (1, 1, 2, 4), MOVING: (1, 1, 1, 1)}
SKIPPED_STEPS = 8


class Host:
    """The host of this process, under one condition.

    Attributes:
        num_examples: How many it has computed, in all layers and passes.
    """

    def __init__(self, condition: str):
        self.condition, self.index, self.num_examples = condition, int(os.environ["BENCHMARK_HOST"]), 0
        self._ticks: list[float] = []

    def compute(self, seconds_per_example: float, num_examples: int) -> None:
        """Sleeps for the time of a layer, as a host does while an accelerator computes."""
        slowdowns = SLOWDOWNS[self.condition]
        is_hit = self.condition == MOVING and time.time() // MOVING_SECONDS % len(slowdowns) == self.index
        self.num_examples += num_examples
        time.sleep(
            seconds_per_example * num_examples * (MOVING_SLOWDOWN if is_hit else slowdowns[self.index])
        )

    @property
    def num_steps(self) -> int:
        """The steps of a run. Those of a moving slowdown cover several of its periods."""
        return SKIPPED_STEPS + int(os.environ["BENCHMARK_STEPS"]) * (4 if self.condition == MOVING else 1)

    def step_ended(self) -> None:
        """Notes the time."""
        self._ticks.append(time.perf_counter())

    def report(self, **others: float) -> None:
        """Prints the mean step after the first ones."""
        ticks = self._ticks[SKIPPED_STEPS - 1 :]
        print(
            PREFIX + json.dumps({"seconds": (ticks[-1] - ticks[0]) / (len(ticks) - 1), **others}), flush=True
        )
