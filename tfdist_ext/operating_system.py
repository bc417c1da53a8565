"""Separates the features that need a POSIX system from those that also work on Windows, and identifies the kernel."""

from __future__ import annotations

import pathlib
from collections.abc import Callable

from tfdist_ext import errors

try:
    import resource  # noqa: F401
    from os import register_at_fork

    IS_POSIX = True
except ImportError:
    IS_POSIX = False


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


def after_fork(action: Callable[[], None]) -> None:
    """Calls a function in every forked child process."""
    if IS_POSIX:
        register_at_fork(after_in_child=action)
