"""Decides which workers see the same file at a path, from their mount tables."""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import re
import secrets
import socket
from collections.abc import Callable, Sequence
from typing import Any, TypedDict

from tfdist_ext._src.base import operating_system
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.scripts.files import paths

_LOCAL = operating_system.LOCAL_FILE_SYSTEMS


class Host(TypedDict):
    """What one worker sees.

    Attributes:
        kernel: Identifies the running kernel, which containers share.
        mounts: The type, device and root of each mount point.
        homes: The initial working directory and Keras' directory.
    """

    kernel: str
    mounts: dict[str, list[str]]
    homes: list[str]


class Disks:
    """The file systems of all workers, as seen by one.

    Args:
        hosts: What each worker sees, by rank.
        rank: This worker.
        probes: For some mount points, the first worker whose marker file this worker found there.
    """

    def __init__(self, hosts: Sequence[Host], rank: int, probes: dict[str, int] | None = None):
        self.hosts, self.rank, self.probes = list(hosts), rank, probes or {}
        # Workers with the same entry share all files.
        self.groups = [self.hosts.index(host) for host in hosts]
        self._earlier = sorted(set(self.groups[:rank]))

    @classmethod
    def discover(cls, rank: int, gather: Callable[[Any], list[Any]]) -> Disks:
        """Compares the workers, all of which call this with a function that gathers JSON values."""
        found = gather({**describe(), "network": operating_system.network_id()})
        hosts = [Host(kernel=one["kernel"], mounts=one["mounts"], homes=one["homes"]) for one in found]
        _separate_clones(hosts, [one["network"] for one in found], rank, gather)
        own = hosts[rank]
        if len({host["kernel"] for host in hosts}) == 1:
            return cls(hosts, rank)
        # Each host may have its own network volume, which only a marker reveals.
        remote = [home for home in own["homes"] if _location(own, home)[1] not in _LOCAL]
        with contextlib.ExitStack() as stack:
            markers = {}
            for home in remote:
                with contextlib.suppress(OSError):
                    markers[home] = _mark(home, stack)
            everyone, probes = gather(markers)[: rank + 1], {}
            for home in markers:
                if all(home in theirs for theirs in everyone):
                    found = [os.path.exists(theirs[home]) for theirs in everyone]
                    probes[_location(own, home)[0]] = found.index(True)
            gather(None)
        return cls(hosts, rank, probes)

    def to_json(self) -> str:
        """Returns the arguments of the constructor."""
        return json.dumps([self.hosts, self.rank, self.probes])

    def first_to_see(self, path: str) -> int:
        """Returns the lowest rank that has the same file at a path without links."""
        if not self.groups[self.rank] or paths.is_url(path):
            return 0
        point = _location(self.hosts[self.rank], path)[0]
        if point in self.probes:
            return self.probes[point]
        return next((rank for rank in self._earlier if self.may_share(rank, path)), self.rank)

    def first_to_use(self, path: str, seeing: int) -> int:
        """Like `first_to_see`, whose result is given, but skips workers that work in another directory."""
        for index, home in enumerate(self.hosts[self.rank]["homes"]):
            theirs = self.hosts[seeing]["homes"][index]
            if home != theirs and paths.is_within(path, home) and not paths.is_within(theirs, home):
                alike = [rank for rank in self._earlier if self.hosts[rank]["homes"][index] == home]
                return next((rank for rank in alike if self.may_share(rank, path)), self.rank)
        return seeing

    def may_share(self, rank: int, path: str) -> bool:
        """Returns False only if another worker is known to have another file at a path."""
        own, other = self.hosts[self.rank], self.hosts[rank]
        here, there = _location(own, path)[1:], _location(other, path)[1:]
        if here[0] in _LOCAL and there[0] in _LOCAL:
            return own["kernel"] == other["kernel"] and here == there
        return True


def _mark(directory: str, stack: contextlib.ExitStack) -> str:
    """Creates a file that lasts as long as `stack`, and returns its path."""
    (marker := pathlib.Path(directory, f".tfdist-ext-{secrets.token_hex(8)}")).touch()
    stack.callback(marker.unlink, missing_ok=True)
    return str(marker)


def _separate_clones(
    hosts: list[Host], networks: list[str], rank: int, gather: Callable[[Any], list[Any]]
) -> None:
    """Gives clones of a running VM their own kernels. Unlike containers, they have equal mounts but other files."""
    kernels = [host["kernel"] for host in hosts]
    if len(set(zip(kernels, networks, strict=True))) == len(set(kernels)):
        return
    with contextlib.ExitStack() as stack:
        marker = None
        with contextlib.suppress(OSError):
            marker = _mark(hosts[rank]["homes"][0], stack)
        is_clone = any(
            path and kernels[other] == kernels[rank] and not os.path.exists(path)
            and _location(hosts[other], path) == _location(hosts[rank], path)
            for other, path in enumerate(gather(marker))
        )  # fmt: skip
        for host, network, has_own_kernel in zip(hosts, networks, gather(is_clone), strict=True):
            host["kernel"] += f" {network}" * has_own_kernel


def describe() -> Host:
    """Returns what this process sees."""
    kernel, mounts = operating_system.boot_id() or socket.gethostname(), {"/": ["unknown", "", "/"]}
    with contextlib.suppress(OSError):
        mounts |= parse_mounts(os.fsdecode(pathlib.Path("/proc/self/mountinfo").read_bytes()))
    return Host(kernel=kernel, mounts=mounts, homes=[os.getcwd(), os.path.realpath(environment.keras_home())])


def parse_mounts(text: str) -> dict[str, list[str]]:
    r"""Returns `Host.mounts` for the text of `/proc/self/mountinfo`.

    Example:
        >>> parse_mounts(r"36 35 8:1 /volumes/a /my\040data rw master:1 - ext4 /dev/sda1 rw")
        {'/my data': ['ext4', '8:1', '/volumes/a']}
    """
    mounts = {}
    for line in filter(None, text.split("\n")):
        fields = [re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), one) for one in line.split(" ")]
        if not fields[4].startswith(("/proc/", "/sys/")):
            mounts[fields[4]] = [fields[fields.index("-", 6) + 1], fields[2], fields[3]]
    return mounts


def _location(host: Host, path: str) -> tuple[str, str, str, str]:
    """Returns the mount point, the type, the device, and the path on the device."""
    point = next((parent for parent in paths.lineage(path) if parent in host["mounts"]), "/")
    kind, device, root = host["mounts"][point]
    return point, kind, device, root.rstrip("/") + path.removeprefix(point.rstrip("/"))
