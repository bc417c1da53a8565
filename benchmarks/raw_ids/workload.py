"""The input of all contestants, and how they take turns."""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable, Sequence

import numpy as np

from benchmarks.scaling.workloads import NUM_DENSE, NUM_TABLES, PREFIX

BATCH_SIZE, STEPS, WARMUP_STEPS, ROUNDS = 1024, 30, 6, 5
# The fraction of the lookups whose ID has never been seen. The tables are full, so each of them evicts another.
NEW_FRACTION = 0.02
# The recurring IDs of one table. They are the same for each capacity, and fit the smallest.
NUM_RECURRING = 50_000
# The number of tables that serve the 26 features, and their rows.
SIZES = [(1, 100_000), (1, 1_000_000), (NUM_TABLES, 100_000)]


def examples(size: int, num_tables: int, seed: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns raw IDs, dense features and labels. Recurring IDs follow Zipf's law."""
    random, shape = np.random.default_rng(seed), (size, NUM_TABLES)
    ranks = random.zipf(1.1, shape) % (NUM_RECURRING * num_tables // NUM_TABLES)
    recurring = (ranks * NUM_TABLES + np.arange(NUM_TABLES)) * 1_000_003
    ids = np.where(random.random(shape) < NEW_FRACTION, random.integers(2**62, size=shape), recurring)
    return (
        ids,
        random.random((size, NUM_DENSE), np.float32),
        random.integers(2, size=(size, 1)).astype("float32"),
    )


def filling(num_tables: int, capacity: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns examples with enough distinct IDs to fill the tables."""
    ids, *others = examples(
        int(1.2 * capacity) * num_tables // NUM_TABLES // 4096 * 4096 + 4096, num_tables, 0
    )
    return np.random.default_rng(0).integers(2**62, size=ids.shape), *others


def seconds_per_step(ends: Sequence[float]) -> float:
    """Returns the mean step of a round after its warm-up, given when each step ended."""
    return (ends[-1] - ends[WARMUP_STEPS]) / (len(ends) - WARMUP_STEPS - 1)


def take_turns(create: Callable[..., Callable[[int], float]], sizes: Sequence[str], is_chief: bool) -> None:
    """Prints the median seconds per step of fixed and dynamic tables.

    Args:
        create: Takes whether the tables are dynamic, their number and their rows. Its result runs a round for a seed.
        sizes: "TABLES:ROWS" for each pair of models.
        is_chief: Whether this task prints.
    """
    models = {
        f"{kind} {size}": create(kind == "dynamic", *map(int, size.split(":")))
        for size in sizes
        for kind in ("fixed", "dynamic")
    }
    rounds = [{name: run(seed) for name, run in models.items()} for seed in range(1, ROUNDS + 1)]
    if is_chief:
        print(
            PREFIX + json.dumps({name: statistics.median(one[name] for one in rounds) for name in models}),
            flush=True,
        )
