"""What does each way to bound staleness cost beside a slow worker? Simulated: the real ledger, and workers of numbers.

    python -m benchmarks.update_policies --json results.json

Four workers, one of them ten times slower than the others, apply 2,000 batches. Applying takes no time, so that what is
seen is the rule alone. The same on every machine.
"""

from __future__ import annotations

import argparse
import collections
import pathlib
import random

from benchmarks.ledger_simulation import Simulation
from benchmarks.machine import write_results
from tfdist_ext._src.parameter_server.update_policies.records import Dispatch
from tfdist_ext.update_policies import Asynchronous, BoundedStaleness, Policy

NUM_WORKERS, NUM_BATCHES, SLOWNESS = 4, 2000, 10.0
POLICIES: dict[str, Policy] = {
    **{
        f'`BoundedStaleness({bound}, late="{late}")`': BoundedStaleness(bound, late=late)
        for bound in (4, 16)
        for late in ("merge", "wait", "drop")
    },
    "`Asynchronous()`": Asynchronous(),
}


def measure(policy: Policy) -> dict[str, float]:
    """Simulates a policy.

    Args:
        policy: The policy.

    Returns:
        `seconds_a_batch_over_ideal`: 1 is the speed of four workers of which none is slow; `updates_a_batch`;
        `staleness_mean`, `staleness_p50`, `staleness_p95`; `largest_burst`: updates at one moment;
        `dropped_a_batch`.
    """
    source = random.Random(1)

    def seconds(dispatch: Dispatch) -> float:
        return source.uniform(0.8, 1.2) * (SLOWNESS if dispatch.worker == 0 else 1.0)

    simulation = Simulation(policy, NUM_WORKERS, seconds, checked=False)
    number = simulation.run_batches(NUM_BATCHES)
    ages = sorted(push.staleness for step in simulation.steps for push in step.apply.pushes)
    moments = collections.Counter(step.time for step in simulation.steps)
    return {
        "seconds_a_batch_over_ideal": simulation.now / number * NUM_WORKERS,
        "updates_a_batch": len(simulation.steps) / number,
        "staleness_mean": sum(ages) / number,
        "staleness_p50": ages[number // 2],
        "staleness_p95": ages[number * 95 // 100],
        "largest_burst": max(moments.values()),
        "dropped_a_batch": simulation.ledger.num_drops / number,
    }


def table(results: dict[str, dict[str, float]]) -> str:
    """Returns what was measured as a table."""
    lines = [
        "| policy | time a batch | updates a batch | staleness mean / p50 / p95 | dropped |",
        "|---|---|---|---|---|",
    ]
    for name, one in results.items():
        ages = f"{one['staleness_mean']:.1f} / {one['staleness_p50']} / {one['staleness_p95']}"
        lines.append(
            f"| {name} | {one['seconds_a_batch_over_ideal']:.2f} | {one['updates_a_batch']:.2f} | {ages} | "
            f"{100 * one['dropped_a_batch']:.0f} % |"
        )
    return "\n".join(lines)


def main() -> None:
    """Parses the flags, simulates, and reports."""
    parser = argparse.ArgumentParser("python -m benchmarks.update_policies", description=__doc__)
    parser.add_argument("--json", type=pathlib.Path, help="where to write the results")
    flags = parser.parse_args()
    results = {name: measure(policy) for name, policy in POLICIES.items()}
    print(table(results))
    if flags.json is not None:
        write_results(flags.json, [{"policy": name.strip("`"), **one} for name, one in results.items()])


if __name__ == "__main__":
    main()
