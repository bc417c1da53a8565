"""The process that carries one task's gRPC traffic over mutually authenticated TLS 1.3.

`tunnel.Tunnel` runs this file as a script, so it imports only the standard library. A thread in the task would stall
whenever the task holds the interpreter lock. The task makes one HTTP request per connection to the local socket:

    CONNECT host:port   Relays the connection to the proxy at that address, or resets it if that fails.
    HANGUP host:port    Cuts all connections that were relayed to that address.
    LISTEN port         Opens the public port, and relays authenticated connections to this loopback port.

Other users of the host can reach that socket, so a request must carry the `Proxy-Authorization` that the task has
written to standard input.
"""

from __future__ import annotations

import contextlib
import hmac
import math
import os
import re
import select
import signal
import socket
import ssl
import struct
import sys
import threading
import time
from collections.abc import Callable, Collection
from http import HTTPStatus
from typing import cast

# The reply to a client that does not speak TLS. It lets a task without the option report the cause.
TLS_REQUIRED = b"TLS only\n"
# Equal to gRPC's own timeout for a connection attempt.
_CONNECT_SECONDS = 20.0
_POLL_SECONDS = 0.2
_KEEPALIVE_SECONDS = 10
# As for the connections of gRPC's servers. It is short because a worker's name may move to another host.
_WORKER_OUTAGE_SECONDS = 20.0
_LONGEST_TIMEOUT_MILLISECONDS = 2**31 - 1
_SECONDS_BETWEEN_WARNINGS = 10.0
_BUFFER_BYTES = 256 * 1024
_MAX_REQUEST_BYTES = 4096
_TLS_HANDSHAKE = b"\x16"
# In TLS 1.3 the client's handshake ends before the server has checked it. This byte confirms the connection.
_ACCEPTED = b"\x01"


def tls_context(protocol: int, credentials_path: str) -> ssl.SSLContext:
    """Returns a context that presents the cluster's certificate and trusts no other."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(credentials_path)
    context.load_verify_locations(credentials_path)
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0
    return context


def _limit_outages(connection: socket.socket, seconds: float) -> None:
    """Lets the kernel end a connection whose other host has vanished, or has dropped it during an outage."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_SECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE_SECONDS)
    # The kernel counts from the last packet, which can precede the outage by one interval.
    milliseconds = min((seconds + _KEEPALIVE_SECONDS) * 1000, _LONGEST_TIMEOUT_MILLISECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(milliseconds))


class Secured:
    """A TLS connection on which one thread can send while another one receives, which `ssl.SSLSocket` forbids.

    It encrypts in memory, so a system call moves many records. The constructor performs the handshake.
    """

    def __init__(self, connection: socket.socket, context: ssl.SSLContext):
        self.connection = connection
        self._incoming, self._outgoing, self._lock = ssl.MemoryBIO(), ssl.MemoryBIO(), threading.Lock()
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, context.protocol == ssl.PROTOCOL_TLS_SERVER
        )
        self._encrypted = memoryview(bytearray(_BUFFER_BYTES))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        deadline = time.monotonic() + _CONNECT_SECONDS
        while not self._shake_hands():
            if not self._fill() or time.monotonic() > deadline:
                raise ConnectionResetError

    def _shake_hands(self) -> bool:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        finally:
            with contextlib.suppress(OSError):  # It would hide the cause of a failed handshake.
                self.connection.sendall(self._outgoing.read())
        return True

    def _fill(self) -> int:
        size = self.connection.recv_into(self._encrypted)
        with self._lock:
            return self._incoming.write(self._encrypted[:size])

    def recv_into(self, buffer: memoryview) -> int:
        """Waits for data, and returns as much as has arrived. Returns 0 at the end."""
        size = 0
        while True:
            with self._lock:
                try:
                    while size < len(buffer) and (self._incoming.pending or self._tls.pending()):
                        # With a buffer, `read` returns a count.
                        if not (count := cast(int, self._tls.read(len(buffer) - size, buffer[size:]))):
                            return size
                        size += count
                except ssl.SSLWantReadError:  # The rest of a record is missing.
                    pass
            if size or not self._fill():
                return size

    def sendall(self, data: bytes | memoryview) -> None:
        """Encrypts and sends."""
        with self._lock:
            while data:
                data = data[self._tls.write(data) :]
            encrypted = self._outgoing.read()
        self.connection.sendall(encrypted)


def _relay(local: socket.socket, remote: Secured) -> None:
    """Copies both ways until either side ends."""

    def copy(source: socket.socket | Secured, target: socket.socket | Secured) -> None:
        buffer = memoryview(bytearray(_BUFFER_BYTES))
        with contextlib.suppress(OSError):
            while size := source.recv_into(buffer):
                target.sendall(buffer[:size])
        for connection in (local, remote.connection):  # This ends the other direction.
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    local.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for connection in (local, remote.connection):
        connection.settimeout(None)
    back = threading.Thread(target=copy, args=(remote, local), daemon=True)
    back.start()
    copy(local, remote)
    back.join(_CONNECT_SECONDS)


def _serve(listener: socket.socket, handle: Callable[[socket.socket], None]) -> None:
    """Starts a thread that handles each connection of `listener` in a further thread."""

    def run(connection: socket.socket) -> None:
        # The closed connection reports the failure to TensorFlow.
        with connection, contextlib.suppress(OSError, ValueError):
            connection.settimeout(_CONNECT_SECONDS)
            handle(connection)

    def accept() -> None:
        while True:
            try:
                threading.Thread(target=run, args=(listener.accept()[0],), daemon=True).start()
            except (OSError, RuntimeError):  # Out of descriptors or threads.
                time.sleep(_POLL_SECONDS)

    threading.Thread(target=accept, daemon=True).start()


def _reply(connection: socket.socket, status: HTTPStatus) -> None:
    connection.sendall(f"HTTP/1.0 {status.value} {status.phrase}\r\n\r\n".encode())


class _Proxy:
    def __init__(
        self,
        task: str,
        credentials_path: str,
        public: socket.socket,
        outage_seconds: float,
        awaited: Collection[str],
        authorization: bytes,
    ):
        self._task, self._public, self._authorization = task, public, authorization
        self._outage_seconds, self._awaited = outage_seconds, awaited
        self._client = tls_context(ssl.PROTOCOL_TLS_CLIENT, credentials_path)
        self._server = tls_context(ssl.PROTOCOL_TLS_SERVER, credentials_path)
        self._server_port = 0
        # The target address of both sockets of each outgoing connection.
        self._outgoing: dict[socket.socket, str] = {}
        self._warned_at = -math.inf

    def handle_local(self, local: socket.socket) -> None:
        request = b""
        while b"\r\n\r\n" not in request:
            if not (received := local.recv(_MAX_REQUEST_BYTES - len(request))):
                return
            request += received
        method, target, *_ = request.decode().split()
        header = re.search(rb"\r\nProxy-Authorization: *([^\r]+)", request, re.IGNORECASE)
        if header is None or not hmac.compare_digest(header[1], self._authorization):
            _reply(local, HTTPStatus.PROXY_AUTHENTICATION_REQUIRED)
        elif method == "CONNECT":
            self._connect(local, target)
        elif method == "HANGUP":
            for connection, address in self._outgoing.copy().items():
                if address == target:
                    with contextlib.suppress(OSError):
                        connection.shutdown(socket.SHUT_RDWR)
            _reply(local, HTTPStatus.OK)
        elif method == "LISTEN":
            if not self._server_port:
                self._public.listen(socket.SOMAXCONN)
                self._server_port = int(target)
                _serve(self._public, self._handle_public)
            _reply(local, HTTPStatus.OK)

    def _connect(self, local: socket.socket, target: str) -> None:
        host, _, port = target.rpartition(":")
        if target == f"localhost:{self._server_port}":  # TensorFlow's name for its own server.
            port = self._public.getsockname()[1]
        with contextlib.ExitStack() as stack:

            def track(connection: socket.socket) -> None:
                self._outgoing[stack.enter_context(connection)] = target
                stack.callback(self._outgoing.pop, connection)

            track(local)
            try:
                plain = socket.create_connection((host.strip("[]"), int(port)), _CONNECT_SECONDS)
                track(plain)
                _limit_outages(
                    plain, self._outage_seconds if target in self._awaited else _WORKER_OUTAGE_SECONDS
                )
                remote, confirmation = Secured(plain, self._client), memoryview(bytearray(1))
                if not remote.recv_into(confirmation) or confirmation != _ACCEPTED:
                    raise ConnectionResetError
            except ssl.SSLCertVerificationError:
                _reply(local, HTTPStatus.FORBIDDEN)
            except OSError:
                # The task is dead or unreachable. gRPC would report an error status as a fault of an HTTP proxy.
                local.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            else:
                _reply(local, HTTPStatus.OK)
                _relay(local, remote)

    def _handle_public(self, plain: socket.socket) -> None:
        peer = plain.getpeername()[0].removeprefix("::ffff:")
        if not (first := plain.recv(1, socket.MSG_PEEK)):
            return  # A probe of the port.
        if first != _TLS_HANDSHAKE:
            self._warn(
                peer,
                "it does not use TLS",
                "give it the same TFDIST_EXT_TRUSTED_NETWORK and TFDIST_EXT_PROTECT_TRAFFIC",
            )
            plain.recv(_MAX_REQUEST_BYTES)  # Closing with unread data would reset the connection.
            plain.sendall(TLS_REQUIRED)
            return
        _limit_outages(plain, self._outage_seconds)
        try:
            remote = Secured(plain, self._server)
        except ssl.SSLError as error:
            self._warn(peer, f"TLS failed with {error.reason}", "give it the same cluster secret")
            return
        with socket.create_connection(("127.0.0.1", self._server_port), _CONNECT_SECONDS) as local:
            remote.sendall(_ACCEPTED)
            _relay(local, remote)

    def _warn(self, peer: str, cause: str, fix: str) -> None:
        if time.monotonic() - self._warned_at >= _SECONDS_BETWEEN_WARNINGS:
            self._warned_at = time.monotonic()
            with contextlib.suppress(OSError):
                sys.stderr.write(
                    f"[tfdist-ext] {self._task} rejected a connection from {peer}: {cause}. If it is a task of "
                    f"this job, {fix}.\n"
                )


def main(
    task: str,
    parent: int,
    credentials: int,
    local: int,
    public: int,
    outage_seconds: float,
    awaited: Collection[str],
) -> None:
    """Serves until the process `parent` ends. The three arguments after it are inherited file descriptors."""
    # Signals to the task's process group must not end the proxy: the task still saves and sends notices.
    import resource  # Windows lacks it.

    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(signum, signal.SIG_IGN)
    # Each connection takes two descriptors here.
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    authorization = sys.stdin.buffer.readline().strip()
    proxy = _Proxy(
        task,
        f"/proc/self/fd/{credentials}",
        socket.socket(fileno=public),
        outage_seconds,
        awaited,
        authorization,
    )
    _serve(socket.socket(fileno=local), proxy.handle_local)
    # Standard input closes with the task, unless a forked child of the task still holds it.
    while os.getppid() == parent and not select.select([sys.stdin], [], [], _POLL_SECONDS)[0]:
        pass
    os._exit(0)


if __name__ == "__main__":
    _parent, _credentials, _local, _public = map(int, sys.argv[2:6])
    main(sys.argv[1], _parent, _credentials, _local, _public, float(sys.argv[6]), frozenset(sys.argv[7:]))
