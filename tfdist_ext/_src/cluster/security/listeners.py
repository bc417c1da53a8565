"""Closes TensorFlow's gRPC servers to other hosts and users, and keeps their traffic away from HTTP proxies.

TensorFlow always binds the wildcard address and accepts every client. Its calls of `listen` and `accept4` are
therefore redirected: the first binds the socket to the loopback interface, and the second is `accept_guard`.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import pathlib
import re
import socket
import sys
from collections.abc import Iterable, Iterator

from tfdist_ext._src.base.errors import AuthenticationError
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.addresses import is_loopback, split_address
from tfdist_ext._src.cluster.security import tunnel
from tfdist_ext._src.cluster.security.accept_guard import AcceptGuard

_PROXY_VARIABLES = ("grpc_proxy", "https_proxy", "http_proxy")
_NAME_SERVICES = pathlib.Path("/etc/nsswitch.conf")
_FIRST_LOGIN_USER = 1000
_Listen = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int, ctypes.c_int, use_errno=True)

# The ports of closed servers, and whether each has begun to listen.
_closed_ports: dict[int, bool] = {}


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
    """Wraps the start of TensorFlow's servers, so that they only ever admit this user on this host.

    They stay open if the cluster leaves the host and has no TLS proxy. The caller has checked that this is allowed.

    Args:
        addresses: All addresses of the cluster.
        own: The addresses whose servers start in the block.

    Yields:
        The port that the server must use because the task's TLS proxy has the configured one; otherwise 0.

    Raises:
        AuthenticationError: This system cannot close the servers, and the network is not declared trusted.
    """
    addresses, ports = list(addresses), {split_address(address)[1] for address in own}
    if (proxy := tunnel.current) is not None:
        proxy.route_tensorflow()
        ports = {proxy.server_port}
    else:
        bypass_proxies(addresses)
    is_closed = (proxy is not None or all(map(is_loopback, addresses))) and _close(ports)
    yield 0 if proxy is None else proxy.server_port
    if is_closed and not all(_closed_ports[port] for port in ports):
        raise AuthenticationError(
            "TensorFlow's server started without calling `listen` from its own libraries, so it may be open to the "
            "network. End this process, and install an official build of TensorFlow."
        )
    if proxy is not None:
        proxy.listen()  # Not earlier: other tasks take an open port for a running server.


def _close(ports: Iterable[int]) -> bool:
    """Prepares ports for servers that start later. Returns False if they stay open to a trusted network."""
    try:
        _redirect_listen()
    except OSError as error:
        _require_trust(f"cannot be closed to other hosts ({error})", "every host that can reach this one")
        return False
    _closed_ports.update(dict.fromkeys(ports, False))
    try:
        guard = _redirect_accept()
    except OSError as error:
        if not _can_bind_to_loopback():
            _require_trust(f"cannot be closed to other hosts ({error})", "every host that can reach this one")
        elif users := other_login_users():
            _require_trust(f"cannot be closed to other users of this host ({error})", users)
    else:
        for port in ports:
            guard.guard(port)
    return True


def _require_trust(problem: str, whom: str) -> None:
    if not environment.trusts_network():
        raise AuthenticationError(
            f"TensorFlow's servers {problem}, and whoever connects can run code in them. If you trust {whom}, "
            f"pass --trusted-network or set {environment.TRUSTED_NETWORK}=1."
        )


@functools.cache
def _redirect_listen() -> object:
    """Returns the callback, which the cache keeps alive. gRPC calls it in the thread that creates the server."""
    from tfdist_ext._src.base import compat

    if sys.platform != "linux":
        raise OSError("this requires Linux")
    real = _Listen(("listen", ctypes.CDLL(None)))

    def listen(descriptor: int, backlog: int) -> int:
        try:
            with socket.socket(fileno=os.dup(descriptor)) as opened:
                if opened.family != socket.AF_UNIX and (port := opened.getsockname()[1]) in _closed_ports:
                    if _can_bind_to_loopback():  # Otherwise, the guard alone refuses other hosts.
                        opened.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
                    _closed_ports[port] = True
        except BaseException:  # A callback cannot raise, and ctypes would return an arbitrary value.
            return -1
        return real(descriptor, backlog)

    callback = _Listen(listen)
    compat.redirect_native_import("listen", ctypes.cast(callback, ctypes.c_void_p).value or 0)
    return callback


@functools.cache
def _redirect_accept() -> AcceptGuard:
    from tfdist_ext._src.base import compat

    guard = AcceptGuard()
    compat.redirect_native_import("accept4", guard.address)
    return guard


def _can_bind_to_loopback() -> bool:
    """Before Linux 5.7, it requires privileges."""
    with socket.socket() as attempt:
        try:
            attempt.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        except OSError:
            return False
    return True


def other_login_users() -> str:
    """Describes who else can log in to this host, apart from root. The result is empty if nobody can."""
    import pwd  # Windows lacks it.

    with contextlib.suppress(FileNotFoundError):
        # A directory service such as LDAP usually does not list its users.
        for line in re.findall(r"^\s*passwd:([^#\n]*)", _NAME_SERVICES.read_text(), re.MULTILINE):
            if services := set(re.sub(r"\[.*?\]", " ", line).split()) - {"files", "compat", "systemd"}:
                return f"all users of the name service `{min(services)}`"
    names = [
        user.pw_name
        for user in pwd.getpwall()
        if _FIRST_LOGIN_USER <= user.pw_uid != os.geteuid()
        and user.pw_name != "nobody"
        and not user.pw_shell.endswith(("/nologin", "/false"))
    ]
    return f"the other login users, such as `{names[0]}`" if names else ""
