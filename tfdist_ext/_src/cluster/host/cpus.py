"""The CPUs that this process may use, and the thread counts for a share of them."""

from __future__ import annotations

import math
import os
import pathlib
import re
from collections.abc import Iterator, Mapping

INTRA_OP = "TF_NUM_INTRAOP_THREADS"
INTER_OP = "TF_NUM_INTEROP_THREADS"
OPEN_MP = "OMP_NUM_THREADS"
# A ps or worker whose only inter-op thread waits in a blocking op cannot serve requests, and the job hangs.
MIN_INTER_OP_THREADS = 2
ROOT = pathlib.Path("/")


def num_cpus() -> int:
    """Returns the number of CPUs in this process's affinity mask, or its cgroup quota if that is smaller."""
    return min([len(affinity()), *quotas()])


def affinity(process_id: int = 0) -> set[int]:
    """Returns the CPUs on which a process may run; by default this one."""
    if hasattr(os, "sched_getaffinity"):
        return os.sched_getaffinity(process_id)
    return set(range(os.cpu_count() or 1))


def thread_variables(share: int, users: Mapping[str, str]) -> dict[str, str]:
    """Returns the thread counts of a task with `share` CPUs, keeping those that are set in `users`."""
    inter_op = users.get(INTER_OP, "")
    wanted = int(inter_op) if inter_op.isdecimal() and int(inter_op) else share
    return {
        INTRA_OP: users.get(INTRA_OP) or str(share),
        INTER_OP: str(max(MIN_INTER_OP_THREADS, wanted)),
        OPEN_MP: users.get(OPEN_MP) or str(share),
    }


def quotas(root: pathlib.Path | None = None) -> Iterator[int]:
    """Yields the CPU quota of each cgroup of this process that has one, rounded up."""
    for group in cgroups(root or ROOT, "cpu"):
        # Without a quota, version 2 has "max" in place of the first number, and version 1 has -1.
        names = ("cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")
        match [number for name in names for number in numbers_in(group / name)]:
            case [quota, period] if quota > 0:
                yield math.ceil(quota / period)


def cgroups(root: pathlib.Path, controller: str) -> Iterator[pathlib.Path]:
    """Yields the directories of this process's cgroups and their ancestors, whose limits apply too."""
    for controllers, name in re.findall(r"(?m)^\d+:([^:]*):/(.*)$", text_of(root / "proc/self/cgroup")):
        if not controllers or controller in controllers.split(","):
            path = pathlib.PurePath(name)
            yield from (root / "sys/fs/cgroup" / controllers / part for part in (path, *path.parents))


def numbers_in(path: pathlib.Path) -> list[int]:
    """Returns the integers in a file of the kernel."""
    return [int(number) for number in re.findall(r"(?<!\d)-?\d+", text_of(path))]


def text_of(path: pathlib.Path) -> str:
    """Returns the text of a file of the kernel; empty if it cannot be read."""
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
