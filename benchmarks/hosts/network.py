"""Starts jobs on hosts that are network namespaces, and limits, delays and counts their traffic."""

from __future__ import annotations

import contextlib
import itertools
import pathlib
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from benchmarks.scaling.tasks import Task, run_round
from tfdist_ext.testing import lab

_DEADLINE_SECONDS = 30.0
# Replaces eth0 with a tap device, whose packets reach the real link through a second one.
_REWIRE = """
ip link set eth0 down && ip link set eth0 name wire && ip address flush dev wire
ip tuntap add eth0 mode tap && ip tuntap add behind mode tap && ip link add joint type bridge
for link in wire behind; do ip link set $link master joint up; done
ip address add $0/24 dev eth0 && ip link set eth0 txqueuelen 10000 up && ip link set joint up
"""


class Shape(NamedTuple):
    """The hosts of a job, written as "4" or, with two workers on each, as "4x2"."""

    num_hosts: int
    per_host: int = 1

    @classmethod
    def parse(cls, text: str) -> Shape:
        """Reads the written form."""
        return cls(*map(int, text.split("x")))

    def __str__(self) -> str:
        return f"{self.num_hosts} hosts" + (f" of {self.per_host}" if self.per_host > 1 else "")


class Link(NamedTuple):
    """What each host can send, written as "500" Mbit/s or, with a one-way delay in milliseconds, as "100+4"."""

    megabits: float
    delay_ms: float = 0.0

    @classmethod
    def parse(cls, text: str) -> Link:
        """Reads the written form."""
        return cls(*map(float, text.split("+")))

    def __str__(self) -> str:
        return f"{self.megabits:g} Mbit/s" + (f", {self.delay_ms:g} ms" if self.delay_ms else "")

    def seconds_for(self, num_bytes: float) -> float:
        """Returns the time that a payload needs on the link, without headers and delay."""
        return 8e-6 * num_bytes / self.megabits


class Cluster:
    """Hosts on which several jobs wait and take turns.

    Attributes:
        folder: A directory that all tasks can use.
    """

    def __init__(self, stack: contextlib.ExitStack, shape: Shape, delay_ms: float):
        self.folder = stack.enter_context(tempfile.TemporaryDirectory())
        self._stack, self._hosts = stack, stack.enter_context(lab.Lab(shape.num_hosts)).hosts
        self._workers = [host for host in self._hosts for _ in range(shape.per_host)]
        self._ports = itertools.count(2222)
        for host in self._hosts if delay_ms else ():
            self._delay(host, delay_ms / 2)  # A packet passes the delays of two hosts.

    def limit(self, link: Link) -> None:
        """Sets the rate of all hosts."""
        for host in self._hosts:
            host.limit(link.megabits)

    def start(self, python: str, module: str, *arguments: str) -> list[Task]:
        """Starts a module of `benchmarks` as each worker, and waits for its first result. Our traffic is encrypted."""
        cluster = {"worker": [f"{host.address}:{next(self._ports)}" for host in self._workers]}
        variables = {"GLOO_SOCKET_IFNAME": "eth0", "TFDIST_EXT_CLUSTER_SECRET": secrets.token_hex(16)}
        tasks = [
            Task(
                self._stack,
                host.command([python, "-m", f"benchmarks.{module}", *arguments]),
                {"cluster": cluster, "task": {"type": "worker", "index": index}},
                variables,
            )
            for index, host in enumerate(self._workers)
        ]
        for task in tasks:
            task.result()
        return tasks

    def measure(self, tasks: Sequence[Task], request: int | str) -> dict[str, float]:
        """Runs a round, and adds to its result the `link_bytes` that the busiest host has sent in it."""
        before = list(map(_sent_bytes, self._hosts))
        result = run_round(tasks, request)
        sent = max(_sent_bytes(host) - count for host, count in zip(self._hosts, before, strict=True))
        return {**result, "link_bytes": sent}

    def _delay(self, host: lab.Host, milliseconds: float) -> None:
        """Delays both directions of a host's link in user space, because not every kernel has netem."""
        host.run("sh", "-ec", _REWIRE, host.address)
        switch, deadline = pathlib.Path(self.folder, host.name), time.monotonic() + _DEADLINE_SECONDS
        self._keep_running(host.command(["vde_switch", "--hub", "--tap", "eth0", "--sock", str(switch)]))
        while not (switch / "ctl").exists():
            if time.monotonic() > deadline:
                raise TimeoutError(f"`vde_switch` did not start on {host.name}.")
            time.sleep(0.02)
        self._keep_running(
            host.command(["wirefilter", "-v", f"{switch}:tap://behind", "-d", str(milliseconds)])
        )

    def _keep_running(self, command: Sequence[str]) -> None:
        # Both programs also end when their input does.
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)


def why_no_delay() -> str | None:
    """Returns why links cannot be delayed here, or None."""
    if shutil.which("vde_switch") and shutil.which("wirefilter"):
        return None
    return "A delay needs Debian's packages vde-switch and vde-wirefilter. Install them, or pass `--links 500 100`."


def clusters(shapes: Sequence[Shape], links: Sequence[Link]) -> Iterator[tuple[Cluster, Shape, list[Link]]]:
    """Yields a cluster for each shape and delay, with the links that have this delay."""
    for shape, delay_ms in itertools.product(shapes, dict.fromkeys(link.delay_ms for link in links)):
        with contextlib.ExitStack() as stack:
            yield (
                Cluster(stack, shape, delay_ms),
                shape,
                [link for link in links if link.delay_ms == delay_ms],
            )


def _sent_bytes(host: lab.Host) -> int:
    lines = map(str.split, pathlib.Path(f"/proc/{host.pid}/net/dev").read_text().splitlines())
    return next(int(fields[9]) for fields in lines if fields[0] == "eth0:")
