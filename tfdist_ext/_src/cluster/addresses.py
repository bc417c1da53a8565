"""What is an address of a task?

`host:port`, with brackets around an IPv6 host: what both gRPC and a ZeroMQ TCP endpoint can use.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
import socket
from collections.abc import Iterable

from tfdist_ext._src.base.errors import ClusterSpecError

_SCHEME = re.compile(r"^([A-Za-z][A-Za-z0-9+.-]*)://(.*)$")
_HOST = re.compile(r"^[A-Za-z0-9_]([A-Za-z0-9_.-]*[A-Za-z0-9_])?\.?$")


def split_address(address: str) -> tuple[str, int]:
    """Splits an address into host and port.

    Args:
        address: `"host:port"` or `"[ipv6]:port"`.

    Returns:
        The host, without brackets, and the port.

    Raises:
        ClusterSpecError: It is no such address; the message says what to change.

    Example:
        >>> split_address("[::1]:2222")
        ('::1', 2222)
    """
    if not isinstance(address, str):
        raise ClusterSpecError(f"An address must be a string such as '127.0.0.1:2222'; received {address!r}.")
    _refuse_decoration(address)
    host, colon, port = address.rpartition(":")
    if not colon or address.endswith("]"):
        raise ClusterSpecError(
            f"Address {address!r} has no port. Write 'host:port', for instance '{address}:2222'."
        )
    if not re.fullmatch(r"[0-9]{1,18}", port) or not 1 <= int(port) <= 65535:
        raise ClusterSpecError(
            f"Address {address!r} has the port {port!r}; a port is a number from 1 to 65535, the same "
            "that the other tasks will connect to."
        )
    return _checked_host(host, address), int(port)


def is_loopback(address: str) -> bool:
    """Says whether an address can only be reached from the same machine.

    Args:
        address: `"host:port"`.

    Returns:
        True for `localhost`, 127.0.0.0/8 and `::1`. A name that merely resolves to loopback counts as remote.

    Raises:
        ClusterSpecError: It is no address.

    Example:
        >>> is_loopback("127.0.0.1:2222"), is_loopback("10.0.0.1:2222")
        (True, False)
    """
    host, _ = split_address(address)
    if host.lower() == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def same_place(address: str) -> tuple[str, int]:
    """Gives the key under which two spellings of one address are equal.

    Args:
        address: `"host:port"`.

    Returns:
        The lower-case host, with `localhost` as 127.0.0.1, and the port.

    Raises:
        ClusterSpecError: It is no address.
    """
    host, port = split_address(address)
    host = host.lower().rstrip(".")
    return ("127.0.0.1" if host == "localhost" else host), port


def spans_hosts(addresses: Iterable[str]) -> bool:
    """Returns whether addresses name more than one host. Names are not resolved, so all tasks get the same result.

    Example:
        >>> spans_hosts(["one:1", "ONE:2"]), spans_hosts(["localhost:1", "[::1]:2"]), spans_hosts(["one:1", "two:1"])
        (False, False, True)
    """
    return len({"" if is_loopback(address) else same_place(address)[0] for address in addresses}) > 1


def words_if_elsewhere(address: str) -> str:
    """Says that an address is none of this machine, as a sentence to add to an error.

    Runs on: the task that is said to be there. Where addresses are translated on the way this is no fault.

    Args:
        address: `"host:port"`.

    Returns:
        The sentence after a space; empty where the address is one of this machine.
    """
    host, _ = split_address(address)
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except OSError as error:
        return f" This task is configured with the host {host}, which cannot be resolved here ({error})."
    for family, kind, protocol, _, place in found:
        with socket.socket(family, kind, protocol) as attempt, contextlib.suppress(OSError):
            attempt.bind(place)
            return ""
    return f" This task is configured with the host {host}, which is not an address of this machine."


def _refuse_decoration(address: str) -> None:
    for separator, name in ((",", "comma"), (";", "semicolon")):
        if separator in address:
            raise ClusterSpecError(
                f"Address {address!r} contains a {name}. Write each address as a separate string, as in "
                '["host0:2222", "host1:2222"].'
            )
    scheme = _SCHEME.match(address)
    if scheme:
        raise ClusterSpecError(
            f"Address {address!r} starts with {scheme[1]!r}://. Remove it: write {scheme[2].rstrip('/')!r}."
        )
    if address != address.strip():
        raise ClusterSpecError(f"Address {address!r} has spaces around it. Write {address.strip()!r}.")
    if "/" in address:
        raise ClusterSpecError(f"Address {address!r} has a path. Write {address.split('/')[0]!r}.")
    if not address:
        raise ClusterSpecError("An address is empty. Write 'host:port', for instance '127.0.0.1:2222'.")


def _checked_host(host: str, address: str) -> str:
    """Returns the host without brackets, or says what is wrong with it."""
    if host.startswith("[") and host.endswith("]"):
        try:
            ipaddress.IPv6Address(host[1:-1].split("%")[0])
        except ValueError:
            raise ClusterSpecError(
                f"Address {address!r} has brackets, but {host[1:-1]!r} is not a valid IPv6 address."
            ) from None
        return host[1:-1]
    if ":" in host:
        raise ClusterSpecError(
            f"Address {address!r} has several colons. Put an IPv6 host in brackets, as in '[::1]:2222'."
        )
    if not host:
        raise ClusterSpecError(f"Address {address!r} has no host. Write for instance '127.0.0.1{address}'.")
    if not _HOST.match(host):
        raise ClusterSpecError(f"Address {address!r} has the host {host!r}, which is not a valid host name.")
    return host
