"""Where does a task listen, and is that address reachable from other machines?"""

from __future__ import annotations

import contextlib
import dataclasses
import ipaddress
import socket
from collections.abc import Iterable

from tfdist_ext._src.cluster.addresses import is_loopback, split_address


@dataclasses.dataclass(frozen=True)
class Address:
    """A `host:port` pair; IPv6 literals are written in brackets, `[::1]:2222`.

    Attributes:
        host: Host name or literal, without brackets.
        port: TCP port, 1 to 65535.
        ipv6: True if the host was written in brackets.
    """

    host: str
    port: int
    ipv6: bool = False

    @classmethod
    def parse(cls, text: str) -> Address:
        """Reads `host:port` or `[ipv6]:port`.

        Raises:
            ClusterSpecError: If `text` has another form.
        """
        host, port = split_address(text)
        return cls(host, port, ipv6=text.startswith("["))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if self.ipv6 else f"{self.host}:{self.port}"

    @property
    def uses_ipv6(self) -> bool:
        """True for an IPv6 literal, and for a name that currently has addresses of that kind only."""
        return family_of(self) == socket.AF_INET6

    @property
    def is_loopback(self) -> bool:
        """True if only this machine can reach it; names other than `localhost` are not resolved."""
        return is_loopback(str(self))

    @property
    def connect_endpoint(self) -> str:
        """The ZeroMQ endpoint that other tasks connect to."""
        # "localhost" may resolve to ::1 first while the task listens on 127.0.0.1.
        host = "127.0.0.1" if self.host.lower() == "localhost" else self.host
        return f"tcp://[{host}]:{self.port}" if self.ipv6 else f"tcp://{host}:{self.port}"

    def bind_endpoints(self) -> list[str]:
        """ZeroMQ endpoints to try in order when listening here.

        In clouds the advertised name often belongs to no local interface (it is translated on the way), hence
        the last resort of all interfaces. It is never used for loopback: that would open a private port.
        """
        if self.is_loopback:
            return [self.connect_endpoint]
        resolved = _preferred_hosts(self)
        if not resolved and not self.ipv6:
            # The name of a new pod appears later, with either family. ZeroMQ's IPv6 wildcard accepts both.
            return [f"tcp://[::]:{self.port}", f"tcp://0.0.0.0:{self.port}"]
        # ZeroMQ binds to numeric addresses only. A name of this host may resolve to 127.0.1.1 (Debian's
        # /etc/hosts), where no other machine could reach it.
        hosts = dict.fromkeys(host for host in resolved if not _is_loopback(host))
        if self.ipv6 or ":" in resolved[0]:
            return [f"tcp://[{host}]:{self.port}" for host in hosts] + [f"tcp://[::]:{self.port}"]
        return [f"tcp://{host}:{self.port}" for host in hosts] + [f"tcp://0.0.0.0:{self.port}"]


def endpoints_of_local_name(own: Address, cluster: Iterable[Address]) -> list[str]:
    """Returns all endpoints to listen on for a name that resolves to loopback here, as on Debian and Ubuntu.

    These are the loopback address, for the tasks of this host, and last the address from which this host reaches the
    others. The result is empty for any other name, and if there is not exactly one such address.
    """
    hosts = [] if own.is_loopback else _preferred_hosts(own)
    if not hosts or not all(map(_is_loopback, hosts)):
        return []
    sources: set[str | None] = set()
    for peer in {peer.host: peer for peer in cluster}.values():
        found = _preferred_hosts(peer)
        if not found or not _is_loopback(found[0]):
            sources.add(_source_towards(found[0], peer.port) if found else None)
    known = [source for source in sources if source is not None]
    if sources and len(known) != 1:
        return []
    return [f"tcp://{Address(host, own.port, ':' in host)}" for host in (hosts[0], *known)]


def _is_loopback(host: str) -> bool:
    return ipaddress.ip_address(host).is_loopback


def _source_towards(host: str, port: int) -> str | None:
    """Returns the local address of the route to a host. Connecting a UDP socket sends nothing."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as route:
        route.connect((host, port))
        return str(route.getsockname()[0])
    return None


def family_of(address: Address) -> socket.AddressFamily | None:
    """Returns the family by which an address is reached, or None while its name does not resolve."""
    if address.ipv6 or address.is_loopback:
        return socket.AF_INET6 if address.ipv6 else socket.AF_INET
    hosts = _preferred_hosts(address)
    if not hosts:
        return None
    return socket.AF_INET6 if ":" in hosts[0] else socket.AF_INET


def _preferred_hosts(address: Address) -> list[str]:
    """Returns the IPv4 addresses of the host, or its IPv6 addresses if it has none."""
    # One query: a name that appeared between two would seem to have only the second family.
    try:
        found = socket.getaddrinfo(address.host, address.port, socket.AF_UNSPEC, socket.SOCK_STREAM)
    except OSError:
        return []
    hosts = [str(info[4][0]) for info in found]
    return [host for host in hosts if ":" not in host] or hosts
