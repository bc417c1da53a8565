"""On what was it measured? The machine, without its name or address."""

from __future__ import annotations

import contextlib
import importlib.metadata
import os
import pathlib
import platform
import sys
from typing import Any

from tfdist_ext._src.cluster.host.cpus import num_cpus

_PACKAGES = ("tensorflow", "keras", "numpy", "pyzmq")


def describe_machine() -> dict[str, Any]:
    """Describes the machine for a report; imports no TensorFlow.

    Returns:
        JSON values: system, processor, CPUs that this process may use, memory, and versions.
    """
    return {
        "system": f"{platform.system()} {platform.release()}",
        "processor": processor(),
        "cpus": num_cpus(),
        "memory_gigabytes": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 1e9, 1),
        "python": platform.python_version(),
        **{package: version_of(package) for package in _PACKAGES},
    }


def pin_to_core(index: int) -> None:
    """Restricts the calling thread, and threads that it starts later, to one CPU, where the system supports it.

    Args:
        index: Selects among the available CPUs, cyclically. Separate cores come before hyperthreads of one core.
    """
    if sys.platform == "linux":
        cpus = sorted(os.sched_getaffinity(0), key=lambda cpu: (_is_second_thread(cpu), cpu))
        with contextlib.suppress(OSError):  # Some sandboxes forbid it.
            os.sched_setaffinity(0, {cpus[index % len(cpus)]})


def _is_second_thread(cpu: int) -> bool:
    try:
        siblings = pathlib.Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list").read_text()
    except OSError:
        return False
    return siblings.strip().replace("-", ",").split(",")[0] != str(cpu)


def processor() -> str:
    """Returns the model name of the CPU."""
    try:
        lines = pathlib.Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return platform.machine()
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()


def version_of(package: str) -> str:
    """Returns the version of a distribution, or "unknown" if it is not installed."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return "unknown"
