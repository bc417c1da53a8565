"""What does one more worker cost the chief of parameter-server training?

    python -m benchmarks.chief --json results.json

Clusters of 4, 16 and 64 workers and 4 ps, all in this process; each worker sleeps in its step, so that the machine is
free for the chief. Beside that the accounts alone, without any cluster, for a round of 1,000 workers.
"""

from __future__ import annotations

import argparse
import json
import pathlib
import resource
import subprocess
import sys
import time

import tfdist_ext
from benchmarks.machine import write_results
from benchmarks.parameter_server_contestants import OurLoop
from benchmarks.parameter_server_delays import delayed_data, sleeping, small_model
from tfdist_ext._src.parameter_server.update_policies.ledger import Ledger
from tfdist_ext.update_policies import Asynchronous, BoundedStaleness, Leases, Policy, Synchronous

NUM_PS = 4
CLUSTERS = (4, 16, 64)
# Each worker brings two pushes a second, so that 64 of them ask for 128 updates a second.
SLEEP_SECONDS = 0.5
POLICIES: dict[str, Policy] = {
    "Synchronous()": Synchronous(),
    'BoundedStaleness(4, late="merge")': BoundedStaleness(4, late="merge"),
    "Asynchronous()": Asynchronous(),
}


def round_seconds(policy: Policy, num_workers: int, num_rounds: int = 3) -> float:
    """Returns the least time that the ledger needs for one push of each worker, from dispatch to update.

    Args:
        policy: The policy.
        num_workers: Number of workers.
        num_rounds: Rounds of which the least counts.
    """
    ledger = Ledger(policy, num_workers)
    for worker in range(num_workers):
        ledger.joined(worker)
    ledger.begin_epoch(Leases(num_workers))
    seconds = []
    for _ in range(num_rounds):
        start = time.perf_counter()
        for dispatch in ledger.dispatches():
            ledger.arrived(dispatch.push_id, 1)
        while (apply := ledger.next_apply()) is not None:
            ledger.applied(apply)
        seconds.append(time.perf_counter() - start)
    return min(seconds)


def measure_cluster(num_workers: int, seconds: float, sleep_seconds: float) -> dict:
    """Trains asynchronously on a cluster inside this process, which has one in its life.

    Args:
        num_workers: Number of workers.
        seconds: For how long, about.
        sleep_seconds: What a step takes at least.

    Returns:
        `updates_per_second`; `chief_seconds_per_update`, of the thread that trains; `process_seconds_per_update` and
        `peak_memory_megabytes`, of the whole process, workers and ps included.
    """
    cluster = tfdist_ext.cluster.in_process(num_workers, NUM_PS, worker_threads=4 * num_workers)
    strategy = tfdist_ext.ParameterServerStrategy(cluster, update_policy=Asynchronous())
    data = delayed_data(strategy, [sleep_seconds] * num_workers)
    loop = OurLoop(strategy, small_model, data, sleeping)
    loop.use(loop.iterate(data))
    loop.run(2 * num_workers)
    num_steps = max(1, round(seconds * num_workers / sleep_seconds))
    start, thread, process = time.perf_counter(), time.thread_time(), time.process_time()
    loop.run(num_steps)
    return {
        "case": f"{num_workers} workers",
        "workers": num_workers,
        "ps": NUM_PS,
        "updates_per_second": num_steps / (time.perf_counter() - start),
        "wanted_updates_per_second": num_workers / sleep_seconds,
        "chief_seconds_per_update": (time.thread_time() - thread) / num_steps,
        "process_seconds_per_update": (time.process_time() - process) / num_steps,
        "peak_memory_megabytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024,
    }


def in_own_process(num_workers: int, seconds: float, sleep_seconds: float) -> dict:
    """Calls `measure_cluster` in a new process."""
    arguments = f"{num_workers}, {seconds}, {sleep_seconds}"
    program = (
        f"import json; from benchmarks import chief; print(json.dumps(chief.measure_cluster({arguments})))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=600)
    if done.returncode:
        raise RuntimeError(f"The cluster of {num_workers} workers failed:\n{done.stderr[-3000:]}")
    return json.loads(done.stdout.splitlines()[-1])


def main() -> None:
    """Parses the flags, measures, and reports."""
    parser = argparse.ArgumentParser("python -m benchmarks.chief", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="small clusters, for moments only")
    parser.add_argument("--json", type=pathlib.Path, help="where to write the results")
    flags = parser.parse_args()
    clusters, seconds, sleep_seconds = ((2,), 0.2, 0.02) if flags.quick else (CLUSTERS, 10.0, SLEEP_SECONDS)
    results = [in_own_process(number, seconds, sleep_seconds) for number in clusters]
    num_workers = 10 if flags.quick else 1000
    for name, policy in POLICIES.items():
        took = round_seconds(policy, num_workers)
        results.append({"case": f"ledger {name}", "workers": num_workers, "round_seconds": took})
    for result in results:
        numbers = {name: value for name, value in result.items() if name != "case"}
        print(result["case"], {name: round(value, 5) for name, value in numbers.items()})
    if flags.json is not None:
        write_results(flags.json, results)


if __name__ == "__main__":
    main()
