"""Keeps TensorFlow's gRPC servers off the network in local clusters, and their traffic away from HTTP proxies.

TensorFlow always listens on the wildcard address. On Linux, a socket that already listens can still be bound to the
loopback interface, without privileges.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
import sys
import threading
from collections.abc import Collection, Iterable, Iterator

from tfdist_ext.cluster import environment, tunnel
from tfdist_ext.cluster.addresses import is_loopback, split_address, warn_that_servers_listen_everywhere
from tfdist_ext.cluster.reachability import open_sockets
from tfdist_ext.errors import AuthenticationError

LOOPBACK_ONLY = (
    "On Linux, TensorFlow's servers are restricted to the loopback interface, so no other machine can connect. They "
    "have no authentication: other users of this machine can run code in them."
)
_PROXY_VARIABLES = ("grpc_proxy", "https_proxy", "http_proxy")
_POLL_SECONDS = 0.005


def proxy_facts() -> list[str]:
    """Describes the proxy that gRPC would use, without its URL, which may contain a password."""
    names = [name for name in _PROXY_VARIABLES if environment.variable(name)]
    return [
        f"{name} is set. Tasks bypass this proxy by adding each other to no_grpc_proxy." for name in names[:1]
    ]


def bypass_proxies(addresses: Iterable[str]) -> None:
    """Adds hosts to `no_grpc_proxy` if a proxy is set. gRPC would send even loopback traffic there."""
    if not proxy_facts():
        return
    # gRPC reads `no_proxy` only if `no_grpc_proxy` is unset.
    before = environment.variable("no_grpc_proxy") or environment.variable("no_proxy") or ""
    hosts = [*before.split(","), "localhost", *(split_address(address)[0] for address in addresses)]
    environment.set_variable("no_grpc_proxy", ",".join(dict.fromkeys(filter(None, map(str.strip, hosts)))))


@contextlib.contextmanager
def starting(addresses: Iterable[str], own: Iterable[str]) -> Iterator[int]:
    """Wraps the start of TensorFlow's servers. Warns once if other machines can reach them afterwards.

    Args:
        addresses: All addresses of the cluster.
        own: The addresses whose servers start in the block.

    Yields:
        The port that the server must use because the task's TLS proxy has the configured one; otherwise 0.

    Raises:
        AuthenticationError: Traffic is protected, and the server could not be restricted to loopback.
    """
    addresses, ports = list(addresses), {split_address(address)[1] for address in own}
    if (proxy := tunnel.current) is not None:
        proxy.route_tensorflow()
        ports = {proxy.server_port}
    else:
        bypass_proxies(addresses)
        if sys.platform != "linux" or not all(map(is_loopback, addresses)):
            warn_that_servers_listen_everywhere()
            yield 0
            return
    ended = threading.Event()

    def restrict() -> bool:
        is_restricted = restrict_to_loopback(ports)
        if is_restricted and proxy is not None:
            proxy.listen()  # Not earlier: other tasks take an open port for a running server.
        return is_restricted

    def restrict_early() -> None:  # The block may wait for other tasks while its server already listens.
        while not ended.wait(_POLL_SECONDS) and not restrict():
            pass

    thread = threading.Thread(target=restrict_early, name="tfdist_ext restricts listeners", daemon=True)
    thread.start()
    try:
        yield 0 if proxy is None else proxy.server_port
    finally:
        ended.set()
        thread.join(5.0)
        is_restricted = restrict()
    if not is_restricted:
        if proxy is not None:
            raise AuthenticationError(
                f"TensorFlow's server on port {proxy.server_port} could not be restricted to loopback, so its "
                "traffic is not protected. End this process, and run it where SO_BINDTODEVICE is permitted."
            )
        warn_that_servers_listen_everywhere()


def restrict_to_loopback(ports: Collection[int]) -> bool:
    """Binds this process's listeners on these ports to `lo`, and cuts what they accepted from other machines.

    Returns:
        Whether each port has a listener, and all of them are restricted.
    """
    if sys.platform != "linux":
        return False
    restricted = set()
    for opened in open_sockets():
        port = opened.getsockname()[1]
        if port in ports and opened.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            try:
                # Setting it a second time requires privileges.
                if opened.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16).rstrip(b"\0") != b"lo":
                    opened.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
            except OSError:
                return False
            restricted.add(port)
    for opened in open_sockets() if restricted else ():
        with contextlib.suppress(OSError):  # Not connected.
            peer = ipaddress.ip_address(opened.getpeername()[0].removeprefix("::ffff:"))
            if opened.getsockname()[1] in restricted and not peer.is_loopback:
                opened.shutdown(socket.SHUT_RDWR)
    return restricted == set(ports)
