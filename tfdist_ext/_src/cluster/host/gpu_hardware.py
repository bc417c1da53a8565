"""Detects NVIDIA GPUs without loading TensorFlow or a driver."""

from __future__ import annotations

import contextlib
import pathlib
from collections.abc import Mapping

from tfdist_ext._src.cluster import environment

_NVIDIA_VENDOR = "0x10de"


def expects_gpu(environ: Mapping[str, str] | None = None, root: pathlib.Path = pathlib.Path("/")) -> bool:
    """Returns whether a process with these variables should find a GPU on this host, even if the driver is broken."""
    if environment.variable("CUDA_VISIBLE_DEVICES", environ) in ("", "-1"):
        return False
    # The second file is that of the Windows Subsystem for Linux.
    if any((root / path).exists() for path in ("dev/nvidiactl", "dev/dxg", "proc/driver/nvidia")):
        return True
    with contextlib.suppress(OSError):
        vendors = root.glob("sys/bus/pci/devices/*/vendor")
        return any(path.read_text().strip() == _NVIDIA_VENDOR for path in vendors)
    return True
