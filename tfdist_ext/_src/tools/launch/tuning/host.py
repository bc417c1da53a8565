"""The CPUs and memory that this process may use, within its affinity mask and its cgroups."""

from __future__ import annotations

import collections
import dataclasses
import itertools
import os
import pathlib
import re
import sys
from collections.abc import Iterator

from tfdist_ext._src.cluster.host.cpus import cgroups, num_cpus, numbers_in, quotas, text_of


@dataclasses.dataclass(frozen=True, kw_only=True)
class Host:
    """What a local job can use.

    Attributes:
        num_cpus: The CPUs in the affinity mask, or the cgroup quota if that is smaller.
        pinnable_cpus: Their IDs, ordered by NUMA node, socket and core. Empty where pinning is unsupported
            or, under a quota, would tie workers to CPUs that belong to other jobs as well.
        memory_bytes: The available memory, or None if it is unknown.
        node_sizes: How many of the pinnable CPUs each NUMA node has; empty for a single node.
    """

    num_cpus: int
    pinnable_cpus: tuple[int, ...] = ()
    memory_bytes: int | None = None
    node_sizes: tuple[int, ...] = ()

    def shares(self, num_workers: int) -> list[tuple[int, ...]]:
        """Divides the pinnable CPUs into equal shares, each within one NUMA node if enough of them fit."""
        size = max(1, self.num_cpus // num_workers)
        nodes = itertools.pairwise([0, *itertools.accumulate(self.node_sizes)])
        starts = [start for begin, end in nodes for start in range(begin, end - size + 1, size)]
        if len(starts) < num_workers:
            starts = [index * size for index in range(num_workers)]
        return [self.pinnable_cpus[start : start + size] for start in starts[:num_workers]]


def this_host(root: pathlib.Path = pathlib.Path("/")) -> Host:
    """Returns the current limits, read from `proc` and `sys` under `root`."""
    if sys.platform != "linux":
        return Host(num_cpus=num_cpus())
    positions = sorted(_position(root, cpu) for cpu in os.sched_getaffinity(0))
    quota = min([len(positions), *quotas(root)])
    pinnable = positions if quota == len(positions) else []
    nodes = collections.Counter(position[0] for position in pinnable)
    return Host(
        num_cpus=quota,
        pinnable_cpus=tuple(position[-1] for position in pinnable),
        memory_bytes=min(_memory_limits(root), default=None),
        node_sizes=tuple(nodes.values()) if len(nodes) > 1 else (),
    )


def _position(root: pathlib.Path, cpu: int) -> tuple[int, list[int], list[int], int]:
    folder = root / f"sys/devices/system/cpu/cpu{cpu}"
    node = min((int(link.name.removeprefix("node")) for link in folder.glob("node[0-9]*")), default=0)
    socket, core = (
        numbers_in(folder / "topology" / name) for name in ("physical_package_id", "thread_siblings_list")
    )
    return node, socket, core, cpu


def _memory_limits(root: pathlib.Path) -> Iterator[int]:
    for kilobytes in re.findall(r"MemAvailable:\s*(\d+)", text_of(root / "proc/meminfo")):
        yield int(kilobytes) * 1024
    for group in cgroups(root, "memory"):
        yield from numbers_in(group / "memory.max") + numbers_in(group / "memory.limit_in_bytes")
