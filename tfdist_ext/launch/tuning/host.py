"""The CPUs and memory that this process may use, within its affinity mask and its cgroups."""

from __future__ import annotations

import dataclasses
import math
import os
import pathlib
import re
import sys
from collections.abc import Iterator

from tfdist_ext.cluster.server import num_cpus


@dataclasses.dataclass(frozen=True, kw_only=True)
class Host:
    """What a local job can use.

    Attributes:
        num_cpus: The CPUs in the affinity mask, or the cgroup quota if that is smaller.
        pinnable_cpus: Their IDs, with sockets and hyperthreads of one core together. Empty where pinning is unsupported
            or, under a quota, would tie workers to CPUs that belong to other jobs as well.
        memory_bytes: The available memory, or None if it is unknown.
    """

    num_cpus: int
    pinnable_cpus: tuple[int, ...] = ()
    memory_bytes: int | None = None


def this_host(root: pathlib.Path = pathlib.Path("/")) -> Host:
    """Returns the current limits, read from `proc` and `sys` under `root`."""
    if sys.platform != "linux":
        return Host(num_cpus=num_cpus())
    cpus = sorted(os.sched_getaffinity(0), key=lambda cpu: _position(root, cpu))
    quota = min([len(cpus), *_cpu_quotas(root)])
    return Host(
        num_cpus=quota,
        pinnable_cpus=tuple(cpus) if quota == len(cpus) else (),
        memory_bytes=min(_memory_limits(root), default=None),
    )


def _position(root: pathlib.Path, cpu: int) -> tuple[list[int], list[int], int]:
    topology = root / f"sys/devices/system/cpu/cpu{cpu}/topology"
    return _numbers(topology / "physical_package_id"), _numbers(topology / "thread_siblings_list"), cpu


def _cpu_quotas(root: pathlib.Path) -> Iterator[int]:
    for group in _cgroups(root, "cpu"):
        # Without a quota, version 2 has "max" in place of the first number, and version 1 has -1.
        names = ("cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")
        match [number for name in names for number in _numbers(group / name)]:
            case [quota, period] if quota > 0:
                yield math.ceil(quota / period)


def _memory_limits(root: pathlib.Path) -> Iterator[int]:
    for kilobytes in re.findall(r"MemAvailable:\s*(\d+)", _text(root / "proc/meminfo")):
        yield int(kilobytes) * 1024
    for group in _cgroups(root, "memory"):
        yield from _numbers(group / "memory.max") + _numbers(group / "memory.limit_in_bytes")


def _cgroups(root: pathlib.Path, controller: str) -> Iterator[pathlib.Path]:
    """Yields the directories of this process's cgroups and their ancestors, whose limits apply too."""
    for controllers, name in re.findall(r"(?m)^\d+:([^:]*):/(.*)$", _text(root / "proc/self/cgroup")):
        if not controllers or controller in controllers.split(","):
            path = pathlib.PurePath(name)
            yield from (root / "sys/fs/cgroup" / controllers / part for part in (path, *path.parents))


def _numbers(path: pathlib.Path) -> list[int]:
    return [int(number) for number in re.findall(r"(?<!\d)-?\d+", _text(path))]


def _text(path: pathlib.Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""
