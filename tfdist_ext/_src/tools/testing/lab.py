"""Implements `tfdist_ext.testing.lab`: hosts of network namespaces on one machine."""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence

from tfdist_ext._src.cluster import environment

_CLONE_NEWNET = 0x40000000
_COMMANDS = ("ip", "nft", "nsenter", "tc", "unshare")
_END_SECONDS = 10.0
_MOST_HOSTS = 250
# What `cat` waits in: the machine's names are hidden by those of the lab, whose file nobody else needs.
_HOLD = 'mount --bind "$0" /etc/hosts && hostname "$1" && exec cat'


def why_not(commands: Sequence[str] = _COMMANDS) -> str | None:
    """Returns why there can be no lab here, in a sentence, or None.

    A lab is created only if TFDIST_EXT_LAB=1 is set, because it changes the kernel's network configuration as root,
    which can affect other users of the machine.

    Args:
        commands: The programs to require. Only `Host.cut`, `block`, `heal` and `shrink_packets` need `nft`.

    Returns:
        The reason, or None if a lab can be created.
    """
    if environment.variable("TFDIST_EXT_LAB") != "1":
        return "Set TFDIST_EXT_LAB=1 to enable network namespace hosts, and only on a machine of your own."
    if sys.platform != "linux":
        return "Hosts are network namespaces, which only Linux has."
    missing = [command for command in commands if shutil.which(command) is None]
    if missing:
        return f"No {' and no '.join(missing)} is installed (Debian's packages iproute2, nftables and util-linux)."
    made = subprocess.run(
        ["unshare", "--net", "--mount", "--uts", "true"], capture_output=True, text=True, check=False
    )
    return f"Cannot create a network namespace: {made.stderr.strip()}" if made.returncode else None


class _Namespace:
    """Network, names and host name of their own, which are there as long as a process in them."""

    def __init__(self, name: str, names: str) -> None:
        self.name = name
        # `cat` ends when its input does, so also when this process is killed.
        self._holder = subprocess.Popen(
            ["unshare", "--net", "--mount", "--uts", "sh", "-c", _HOLD, names, name],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True,
        )  # fmt: skip
        assert self._holder.stdin is not None and self._holder.stdout is not None
        self._holder.stdin.write(b"made\n")
        self._holder.stdin.flush()
        # What comes back says that the shell has become `cat`.
        self._holder.stdout.readline()
        self.pid = self._holder.pid
        # No address is looked for twice: IPv6 would do so for a second or two, in which routers answer nobody.
        self.run("sh", "-c", "echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad")

    def command(self, command: Sequence[str]) -> list[str]:
        """Returns a command that runs another one here, in the present folder.

        Args:
            command: Program and arguments, as for `subprocess`.
        """
        spaces = [f"--{kind}=/proc/{self.pid}/ns/{file}" for kind, file in _SPACES.items()]
        # Who enters other mounts begins in the root folder.
        return ["nsenter", *spaces, "sh", "-c", 'cd "$0" && exec "$@"', os.getcwd(), *command]

    def run(self, *command: str) -> None:
        """Runs a command here to its end, which must be a good one."""
        # What it has to say of a failure goes to standard error.
        subprocess.run(self.command(command), check=True, stdout=subprocess.DEVNULL)

    def close(self) -> None:
        """Lets it go; it ends with the last process in it."""
        self._holder.communicate(timeout=_END_SECONDS)


_SPACES = {"net": "net", "mount": "mnt", "uts": "uts"}


class Host(_Namespace):
    """One host of a `Lab`.

    Attributes:
        name: Its name, which all hosts of the lab can look up.
        address: Its IPv4 address.
        address6: Its IPv6 address.
        pid: Number of a process that is on it as long as the lab is open.
    """

    def __init__(self, name: str, index: int, subnet: int, router: _Namespace, names: str):
        super().__init__(name, names)
        self.address, self.address6 = _addresses(index, subnet)
        self._router, self._port = router, f"port{index}"
        router.run(
            "ip", "link", "add", self._port, "type", "veth", "peer", "name", "eth0", "netns", str(self.pid)
        )
        router.run("ip", "link", "set", self._port, "master", f"switch{subnet}", "up")
        self.run("ip", "address", "add", f"{self.address}/24", "dev", "eth0")
        self.run("ip", "address", "add", f"{self.address6}/64", "dev", "eth0", "nodad")
        for link in ("lo", "eth0"):
            self.run("ip", "link", "set", link, "up")
        for family, gateway in zip(("-4", "-6"), _gateways(subnet), strict=True):
            self.run("ip", family, "route", "add", "default", "via", gateway)
        # What comes in is dropped here, and what goes out behind the wire: a host is told of what it drops itself.
        self._chains = {
            "in": (self, ("inet", "lab", "input")),
            "out": (router, ("netdev", "lab", self._port)),
        }
        if shutil.which("nft") is None:  # See `why_not`.
            return
        for (where, chain), hook in zip(
            self._chains.values(), ("hook input", f"hook ingress device {self._port}"), strict=True
        ):
            where.run("nft", "add", "table", *chain[:2])
            where.run("nft", "add", "chain", *chain, f"{{ type filter {hook} priority 0; }}")

    def unplug(self) -> None:
        """Takes its link down: all traffic stops, and peers are not notified."""
        self._router.run("ip", "link", "set", self._port, "down")

    def plug(self) -> None:
        """Takes its link up again; returns when packets pass, which takes Linux up to a second."""
        self._router.run("ip", "link", "set", self._port, "up")
        deadline = time.monotonic() + _END_SECONDS
        seen = self.command(["ip", "-oneline", "link", "show", "eth0"])
        while " state UP " not in subprocess.run(seen, check=True, capture_output=True, text=True).stdout:
            if time.monotonic() > deadline:
                raise TimeoutError(f"The link of {self.name} is not up after {_END_SECONDS} s.")
            time.sleep(0.02)

    def cut(self, direction: str, host: Host | None = None) -> None:
        """Drops what goes one way, and lets through what goes the other way.

        Args:
            direction: `"in"` drops what comes to this host, `"out"` what leaves it.
            host: The host at the other end; all of them by default.
        """
        where, chain = self._chains[direction]
        side = "saddr" if direction == "in" else "daddr"
        comes = ("iifname", "eth0" if direction == "in" else self._port, "meta", "protocol")
        others: dict[str, tuple[str, ...]] = {"ip": (), "ip6": ()}
        if host is not None:
            others = {"ip": ("ip", side, host.address), "ip6": ("ip6", side, host.address6)}
        # Which addresses are on the wire can still be asked, as IPv4 does apart from its packets.
        where.run("nft", "add", "rule", *chain, *comes, "ip6", "icmpv6", "type", "{ 135, 136 }", "accept")
        for protocol, other in others.items():
            where.run("nft", "add", "rule", *chain, *comes, protocol, *other, "drop")

    def block(self, port: int, *, refuse: bool = False) -> None:
        """Blocks new and existing connections to a port, as a firewall does.

        Args:
            port: TCP port of this host.
            refuse: Whether to reject connections; by default, packets are dropped silently.
        """
        verdict = ["reject", "with", "tcp", "reset"] if refuse else ["drop"]
        to_port = ("iifname", "eth0", "tcp", "dport", str(port))
        self.run("nft", "add", "rule", "inet", "lab", "input", *to_port, *verdict)

    def heal(self) -> None:
        """Ends every `cut` and `block` of this host, and what it loses silently."""
        for where, chain in self._chains.values():
            where.run("nft", "flush", "chain", *chain)

    def limit(self, megabits: float) -> None:
        """Slows what this host sends.

        Args:
            megabits: Megabits per second.
        """
        # With a burst below 64 KiB plus headers, the kernel splits every large send, which at high rates takes a core.
        rate = (
            "rate",
            f"{megabits}mbit",
            "burst",
            "64kb" if megabits < 500 else "256kb",
            "latency",
            "2000ms",
        )
        self.run("tc", "qdisc", "replace", "dev", "eth0", "root", "tbf", *rate)

    def shrink_packets(self, most_bytes: int, *, tell: bool = True) -> None:
        """Lets only small packets through on the way to this host, as tunnels do.

        Args:
            most_bytes: The largest packet, 1280 at least; 1500 without this.
            tell: Whether both ends know the limit. If not, larger packets are dropped silently until `heal`.
        """
        if tell:
            self._router.run("ip", "link", "set", self._port, "mtu", str(most_bytes))
            self.run("ip", "link", "set", "eth0", "mtu", str(most_bytes))
        else:
            too_long = ("meta", "length", ">", str(most_bytes))
            self.run("nft", "add", "rule", "inet", "lab", "input", "iifname", "eth0", *too_long, "drop")


def enter(pid: int) -> None:
    """Moves the calling thread, and the threads it will start, to the network of another process.

    Call it before TensorFlow runs an operation: threads that run already stay where they are. Names of hosts are those
    of the machine; use addresses.

    Args:
        pid: `Host.pid`.

    Raises:
        OSError: There is no such process, or it may not be joined.
    """
    with open(f"/proc/{pid}/ns/net", "rb") as namespace:
        # Python has `os.setns` since 3.12.
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _CLONE_NEWNET) != 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number), namespace.name)


class Lab:
    """Hosts in one subnet or more, joined by a router.

    Runs on: Linux, as root. `why_not` tells a test whether to skip.

        with Lab(2) as lab:
            server = subprocess.Popen(lab.hosts[1].command(["python", "serve.py"]))
            lab.hosts[1].unplug()

    Args:
        hosts: How many, 1 to 250, which are then `"host0"`, `"host1"` and so on; or their names.
        num_subnets: Into how many subnets they are dealt in turns, 1 to 250.

    Attributes:
        hosts: List of `Host`.

    Raises:
        ValueError: There cannot be so many.
    """

    def __init__(self, hosts: int | Sequence[str], *, num_subnets: int = 1):
        called = [f"host{index}" for index in range(hosts)] if isinstance(hosts, int) else list(hosts)
        for name, number in (("hosts", len(called)), ("num_subnets", num_subnets)):
            if not 1 <= number <= _MOST_HOSTS:
                raise ValueError(f"Argument `{name}` must be 1 to {_MOST_HOSTS}; received {number}. Try 2.")
        with contextlib.ExitStack() as stack, tempfile.NamedTemporaryFile("w", prefix="hosts") as names:
            names.write("127.0.0.1 localhost\n::1 localhost\n")
            for index, name in enumerate(called):
                names.writelines(f"{address} {name}\n" for address in _addresses(index, index % num_subnets))
            names.flush()
            router = _Namespace("router", names.name)
            stack.callback(router.close)
            for subnet in range(num_subnets):
                _add_subnet(router, subnet)
            for key in ("ipv4/ip_forward", "ipv6/conf/all/forwarding"):
                router.run("sh", "-c", f"echo 1 > /proc/sys/net/{key}")
            self.hosts: list[Host] = []
            for index, name in enumerate(called):
                self.hosts.append(Host(name, index, index % num_subnets, router, names.name))
                stack.callback(self.hosts[-1].close)
            self._stack = stack.pop_all()

    def __enter__(self) -> Lab:
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()


def _add_subnet(router: _Namespace, subnet: int) -> None:
    switch = f"switch{subnet}"
    router.run("ip", "link", "add", switch, "type", "bridge")
    address, address6 = _gateways(subnet)
    router.run("ip", "address", "add", f"{address}/24", "dev", switch)
    router.run("ip", "address", "add", f"{address6}/64", "dev", switch, "nodad")
    router.run("ip", "link", "set", switch, "up")


def _addresses(index: int, subnet: int) -> tuple[str, str]:
    return f"10.77.{subnet}.{index + 1}", f"fd77:0:0:{subnet}::{index + 1}"


def _gateways(subnet: int) -> tuple[str, str]:
    return f"10.77.{subnet}.254", f"fd77:0:0:{subnet}::ffff"
