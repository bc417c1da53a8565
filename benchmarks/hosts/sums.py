"""Times all-reduces beside Gloo and the limit of the links, and with each algorithm."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from benchmarks.hosts import network, sum_task
from benchmarks.scaling.tasks import Task


def _measure(
    cluster: network.Cluster, tasks: Sequence[Task], link: network.Link, num_bytes: int, algorithm: str = ""
) -> tuple[float, float]:
    """Returns the seconds of an all-reduce, and the bytes that the busiest host sends in it."""
    repetitions = int(min(40, max(3, 1 / link.seconds_for(num_bytes))))
    cluster.measure(tasks, f"{num_bytes} 2 {algorithm}")  # Opens the connections.
    result = cluster.measure(tasks, f"{num_bytes} {repetitions} {algorithm}")
    return result["seconds"], result["link_bytes"] / repetitions


def compare_with_gloo(options: argparse.Namespace) -> None:
    """Prints a row for each shape, link and size."""
    print(
        "| hosts | link | kB | link needs, ms | ours, ms (ratio) | Gloo | bytes over the minimum: ours | Gloo |"
    )
    print("|---" * 8 + "|")
    for cluster, shape, links in network.clusters(options.shapes, options.links):
        pythons = {"ours": sys.executable, "gloo": options.torch_python}
        jobs = [
            cluster.start(one, "hosts.sum_task", kind, cluster.folder) for kind, one in pythons.items() if one
        ]
        for link in links:
            cluster.limit(link)
            for kilobytes in options.kilobytes:
                least_bytes = 2 * (shape.num_hosts - 1) / shape.num_hosts * 1024 * kilobytes
                needed = link.seconds_for(least_bytes)
                results = [_measure(cluster, tasks, link, int(1024 * kilobytes)) for tasks in jobs]
                padding = [""] * (len(pythons) - len(jobs))
                cells = [str(shape), str(link), f"{kilobytes:g}", f"{1e3 * needed:.1f}"]
                cells += [f"{1e3 * seconds:.1f} ({seconds / needed:.2f})" for seconds, _ in results] + padding
                cells += [f"{sent / least_bytes:.2f}" for _, sent in results] + padding
                print(f"| {' | '.join(cells)} |", flush=True)


def compare_algorithms(options: argparse.Namespace) -> None:
    """Prints the milliseconds of the default choice and of each algorithm."""
    print(f"| hosts | link | kB | default | {' | '.join(sum_task.ALGORITHMS)} |")
    print("|---" * (4 + len(sum_task.ALGORITHMS)) + "|")
    for cluster, shape, links in network.clusters(options.shapes, options.links):
        default, forced = (cluster.start(sys.executable, "hosts.sum_task", "ours", "") for _ in range(2))
        for link in links:
            cluster.limit(link)
            for kilobytes in options.kilobytes:
                times = [
                    _measure(cluster, forced if one else default, link, int(1024 * kilobytes), one)[0]
                    if one != "direct" or kilobytes <= 1024
                    else float("nan")
                    for one in ("", *sum_task.ALGORITHMS)
                ]
                cells = " | ".join(f"{1e3 * seconds:.1f}" for seconds in times)
                print(f"| {shape} | {link} | {kilobytes:g} | {cells} |", flush=True)
