"""Finds an address of each host that all other hosts can reach.

A host listens on one candidate and answers with a random token, because an address such as that of a Docker bridge
exists on every host, and may accept a connection without being the peer.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import ipaddress
import secrets
import select
import socket
import threading
from collections.abc import Mapping, Sequence

from tfdist_ext._src.cluster.host.ports import ReservedPorts

PROBE_SECONDS = 5.0
_MAX_THREADS = 64
_TOKEN_BYTES = 16

Target = tuple[str, int, str]


def interfaces() -> dict[str, list[str]]:
    """Returns the IP addresses of each interface of this host that is up."""
    import psutil

    is_up = {name: status.isup for name, status in psutil.net_if_stats().items()}
    return {
        name: [entry.address for entry in entries if entry.family in (socket.AF_INET, socket.AF_INET6)]
        for name, entries in psutil.net_if_addrs().items()
        if is_up.get(name, True)
    }


def candidates(
    addresses: Mapping[str, Sequence[str]], of_ssh: str | None, wanted: Sequence[str]
) -> list[str]:
    """Returns the addresses to try for a host, first those of the interface that ssh uses, and IPv4 first. Pure.

    Args:
        addresses: The result of `interfaces` on the host.
        of_ssh: The address at which the host has accepted the launcher's connection, if any.
        wanted: The names and networks of `--interface`, or nothing.

    Example:
        >>> found = {"lo": ["127.0.0.1"], "docker0": ["172.17.0.1"], "eth0": ["fe80::1%eth0", "10.0.0.2"]}
        >>> candidates(found, "10.0.0.2", []), candidates(found, "10.0.0.2", ["172.16.0.0/12"])
        (['10.0.0.2', '172.17.0.1'], ['172.17.0.1'])
    """
    networks = []
    for text in wanted:
        with contextlib.suppress(ValueError):
            networks.append(ipaddress.ip_network(text, strict=False))
    ranks = {}
    for name, texts in addresses.items():
        for address in map(ipaddress.ip_address, texts):
            is_wanted = name in wanted or any(address in network for network in networks)
            is_scoped = address.version == 6 and address.is_link_local
            if (is_wanted if wanted else not address.is_loopback) and not is_scoped:
                ranks[str(address)] = (of_ssh not in texts, address.version, str(address) != of_ssh)
    return sorted(ranks, key=ranks.__getitem__)


class Beacon:
    """Answers connections to one address of this host with a token, until it is closed.

    Attributes:
        target: The address, the port and the token.
    """

    def __init__(self, address: str):
        reserved = ReservedPorts(1)
        reserved.release()
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self._server = socket.create_server((address, reserved.ports[0]), family=family, backlog=1024)
        self.target: Target = (address, reserved.ports[0], secrets.token_hex(_TOKEN_BYTES))
        self._is_closed = False
        threading.Thread(target=self._serve, daemon=True).start()

    def close(self) -> None:
        """Stops listening."""
        self._is_closed = True

    def _serve(self) -> None:
        with self._server:
            while not self._is_closed:
                if select.select([self._server], [], [], 0.1)[0]:
                    with contextlib.suppress(OSError), self._server.accept()[0] as peer:
                        peer.sendall(self.target[2].encode())


def probe(targets: Mapping[str, Target]) -> dict[str, str]:
    """Connects to the beacon of each host, and returns the reason for each failure."""
    with concurrent.futures.ThreadPoolExecutor(_MAX_THREADS) as threads:
        reasons = threads.map(_failure, targets.values())
        return {name: reason for name, reason in zip(targets, reasons, strict=True) if reason}


def _failure(target: Target) -> str | None:
    address, port, token = target
    try:
        with socket.create_connection((address, port), PROBE_SECONDS) as peer, peer.makefile("rb") as stream:
            return None if stream.read(len(token)) == token.encode() else "another host has this address"
    except OSError as error:
        return (error.strerror or "timed out").lower()
