"""Measures the CPU time that the scheduler and its ledger take per push, for clusters of several sizes.

    python -m benchmarks.scheduler

Workers are simulated, so the result is the part of the first server's serial time that depends on their number.
"""

from __future__ import annotations

import argparse
import heapq
import itertools
import math
import random
import time
from collections.abc import Callable

from tfdist_ext._src.parameter_server.update_policies.cursors import Cursor
from tfdist_ext._src.parameter_server.update_policies.moving import MovableLedger
from tfdist_ext._src.parameter_server.update_policies.scheduler import STOP, Arrival, Scheduler
from tfdist_ext.update_policies import Asynchronous, BoundedStaleness, Leases, Policy, Synchronous

POLICIES: dict[str, Callable[[int], Policy]] = {
    "Asynchronous()": lambda size: Asynchronous(),
    "BoundedStaleness(2 * N)": lambda size: BoundedStaleness(2 * size),
    "BoundedStaleness(N // 2)": lambda size: BoundedStaleness(size // 2),
    'BoundedStaleness(4, late="merge")': lambda size: BoundedStaleness(4, late="merge"),
    'BoundedStaleness(2, clock="worker")': lambda size: BoundedStaleness(2, clock="worker"),
    "Synchronous(2)": lambda size: Synchronous(2),
}
_STEPS_PER_EXECUTION = 25
_SLOWDOWN = 3


def simulate_epoch(policy: Policy, num_workers: int, batches_per_worker: int) -> int:
    """Schedules an epoch in which worker 0 is slow, and returns the number of pushes."""
    now, rng, num_pushes = 0.0, random.Random(0), 0
    ledger = MovableLedger(policy, num_workers, clock=lambda: now)
    for worker in range(num_workers):
        ledger.joined(worker)
    leases = Leases(num_workers, [batches_per_worker] * num_workers, is_pool=True, looks_ahead=True)
    ledger.begin_epoch(leases)
    merges = isinstance(policy, BoundedStaleness) and policy.merges
    scheduler = Scheduler(ledger, leases, itertools.count(), math.inf, lambda: now, merges, num_workers)
    arrivals: list[tuple[float, int, int]] = []
    while not ledger.epoch_finished:
        scheduler.begin_run(_STEPS_PER_EXECUTION, looks_ahead=False, seconds=math.inf)
        order = None
        while order is None or not order.is_last:
            if (order := scheduler.next_order()) is None:
                now, worker, push_id = heapq.heappop(arrivals)
                scheduler.arrived(worker, push_id, Arrival(rows=1))
                continue
            for ticket in order.tickets:
                if ticket.iterator != STOP:
                    num_pushes += 1
                    seconds = rng.uniform(0.9, 1.1) * (1 if ticket.worker else _SLOWDOWN)
                    heapq.heappush(arrivals, (now + seconds, ticket.worker, ticket.push_id))
        for worker, loop, source, batch in scheduler.end_run()["wanted"]:
            scheduler.started(worker, loop, [Cursor(source, batch)])
    return num_pushes


def main() -> None:
    """Prints a table of CPU milliseconds per push."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, nargs="+", default=[8, 32, 128, 256])
    sizes = parser.parse_args().workers
    print("| policy |", *(f"N = {size} |" for size in sizes))
    print("|---" * (len(sizes) + 1) + "|")
    for name, create in POLICIES.items():
        cells = []
        for size in sizes:
            began = time.process_time()
            num_pushes = simulate_epoch(create(size), size, max(30, 2000 // size))
            cells.append(f"{(time.process_time() - began) / num_pushes * 1e3:.2f} |")
        print(f"| `{name}` |", *cells, flush=True)


if __name__ == "__main__":
    main()
