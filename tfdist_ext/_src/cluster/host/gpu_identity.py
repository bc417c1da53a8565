"""Identifies physical GPUs, so that processes can find out whether they use the same one."""

from __future__ import annotations

import ctypes
import socket
from collections.abc import Sequence
from typing import Literal, NamedTuple

from tfdist_ext._src.base import operating_system
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host import gpus


class Gpu(NamedTuple):
    """A physical GPU. All MIG instances of a GPU have its PCI address, and NCCL takes them for one device.

    Attributes:
        host: Identifies the host by its name and boot, as NCCL does.
        place: The PCI address. Without a driver to ask, the index on the host, or "" if that is unknown too.
        uuid: The driver's UUID, which is the same in every container; "" without a driver.
    """

    host: str
    place: str
    uuid: str = ""


def identify(ordinals: Sequence[int]) -> list[Gpu]:
    """Returns the GPUs with these CUDA ordinals in this process. It creates no CUDA context."""
    host = "/".join(filter(None, [socket.gethostname(), operating_system.boot_id()]))
    return [Gpu(host, *(_ask_driver(ordinal) or [_index_on_host(ordinal)])) for ordinal in ordinals]


def compare(one: Gpu, other: Gpu) -> Literal["same", "distinct", "unknown"]:
    """Returns whether two processes use the same physical GPU.

    Example:
        >>> compare(Gpu("a", "0"), Gpu("b", "0")), compare(Gpu("a", "0"), Gpu("a", ""))
        ('distinct', 'unknown')
    """
    if one.uuid and one.uuid == other.uuid:
        return "same"
    if one.host != other.host:
        return "distinct"
    if not (one.place and other.place) or bool(one.uuid) != bool(other.uuid):
        return "unknown"
    return "same" if one.place == other.place else "distinct"


def _ask_driver(ordinal: int) -> tuple[str, str] | None:
    device, address, uuid = ctypes.c_int(), ctypes.create_string_buffer(32), ctypes.create_string_buffer(16)
    try:
        driver = ctypes.CDLL("libcuda.so.1")
        has_failed = (
            driver.cuInit(0)
            or driver.cuDeviceGet(ctypes.byref(device), ordinal)
            or driver.cuDeviceGetPCIBusId(address, len(address), device)
            or driver.cuDeviceGetUuid(uuid, device)
        )
    except (OSError, AttributeError):
        return None
    return None if has_failed else (address.value.decode(), uuid.raw.hex())


def _index_on_host(ordinal: int) -> str:
    visible = environment.variable(gpus.VISIBLE_DEVICES)
    entries = [entry.strip() for entry in visible.split(",")] if visible else [str(ordinal)] * (ordinal + 1)
    return str(int(entries[ordinal])) if ordinal < len(entries) and entries[ordinal].isdecimal() else ""
