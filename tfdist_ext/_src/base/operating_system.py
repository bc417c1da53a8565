"""Separates the features that need a POSIX system from those that also work on Windows, and identifies the kernel."""

from __future__ import annotations

import hashlib
import os
import pathlib
import socket
from collections.abc import Callable

from tfdist_ext._src.base import errors

try:
    import resource  # noqa: F401
    from os import register_at_fork

    IS_POSIX = True
except ImportError:
    IS_POSIX = False

# Any other type may be mounted on several hosts.
LOCAL_FILE_SYSTEMS = frozenset(
    "aufs bcachefs btrfs ext2 ext3 ext4 f2fs fuse.fuse-overlayfs overlay ramfs rootfs squashfs tmpfs xfs zfs".split()
)


def require_posix(feature: str = "Starting a cluster") -> None:
    """Raises `TfdistError` on Windows."""
    if not IS_POSIX:
        raise errors.TfdistError(
            f"{feature} is not supported on Windows, because it needs POSIX processes and files. Run the program on "
            "Linux, or in WSL2 (`wsl --install`)."
        )


def boot_id() -> str:
    """Returns the ID that all processes and containers of a Linux host share until it reboots; "" if it is unknown."""
    try:
        return pathlib.Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def network_id() -> str:
    """Returns a digest of this host's IP addresses. It separates clones of a running VM, which share their boot ID."""
    import psutil

    entries = [entry for entries in psutil.net_if_addrs().values() for entry in entries]
    # Link-local addresses come and go with containers.
    addresses = {
        entry.address
        for entry in entries
        if entry.family in (socket.AF_INET, socket.AF_INET6) and not entry.address.startswith("fe80:")
    }
    return hashlib.sha256(" ".join(sorted(addresses)).encode()).hexdigest()[:16]


def is_on_local_disk(path: str) -> bool:
    """Returns whether a path is on a file system of this host alone."""
    import psutil

    kinds = {one.mountpoint: one.fstype for one in psutil.disk_partitions(all=True)}
    real = pathlib.Path(os.path.realpath(path))
    return (
        next((kinds[str(one)] for one in (real, *real.parents) if str(one) in kinds), "")
        in LOCAL_FILE_SYSTEMS
    )


def after_fork(action: Callable[[], None]) -> None:
    """Calls a function in every forked child process."""
    if IS_POSIX:
        register_at_fork(after_in_child=action)
