"""Connects a detached supervisor to its agents with mutual TLS, so that hosts need no SSH keys for each other."""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import ssl
import tempfile
import threading
import time

from tfdist_ext._src.cluster.security import tunnel, tunnel_proxy
from tfdist_ext._src.tools.launch.ssh.connection import HostError, UnreachableError

_HANDSHAKE_SECONDS = 10.0
_BUFFER_BYTES = 1 << 16


class TlsLink:
    """Either end of a `Link`. The constructor performs the handshake, or raises `OSError`.

    Args:
        connection: A connected socket, which the link owns.
        secret: The shared secret from which both ends derive their certificate.
        protocol: `ssl.PROTOCOL_TLS_CLIENT` or `ssl.PROTOCOL_TLS_SERVER`.
    """

    def __init__(self, connection: socket.socket, secret: str, protocol: int):
        connection.settimeout(_HANDSHAKE_SECONDS)
        self._secured = tunnel_proxy.Secured(connection, _context(secret, protocol))
        connection.settimeout(None)
        (outgoing, self.writer), (self.reader, incoming) = os.pipe(), os.pipe()
        threading.Thread(target=self._send, args=(outgoing,), daemon=True).start()
        threading.Thread(target=self._receive, args=(incoming,), daemon=True).start()

    @classmethod
    def connect(cls, address: str, port: int, secret: str) -> TlsLink:
        """Connects to an agent, or raises `UnreachableError`."""
        try:
            return cls(
                socket.create_connection((address, port), _HANDSHAKE_SECONDS), secret, ssl.PROTOCOL_TLS_CLIENT
            )
        except OSError as error:
            raise UnreachableError(f"cannot be reached at {address}: {error}") from None

    @classmethod
    def accept(cls, server: socket.socket, secret: str, timeout_seconds: float) -> TlsLink | None:
        """Returns the first connection that proves the secret, or None if there is none in time."""
        deadline = time.monotonic() + timeout_seconds
        while (rest := deadline - time.monotonic()) > 0:
            server.settimeout(rest)
            with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
                link = cls(stack.enter_context(server.accept()[0]), secret, ssl.PROTOCOL_TLS_SERVER)
                stack.pop_all()
                return link
        return None

    def kill(self) -> None:
        """See `Link`."""
        with contextlib.suppress(OSError):
            self._secured.connection.shutdown(socket.SHUT_RDWR)

    def end(self, reason: str, has_answered: bool) -> HostError:
        """See `Link`."""
        self.kill()
        return UnreachableError(reason)

    def _send(self, descriptor: int) -> None:
        with contextlib.suppress(OSError), open(descriptor, "rb", buffering=0) as source:
            while data := source.read(_BUFFER_BYTES):
                self._secured.sendall(data)
            self._secured.connection.shutdown(socket.SHUT_WR)

    def _receive(self, descriptor: int) -> None:
        buffer = memoryview(bytearray(_BUFFER_BYTES))
        with contextlib.suppress(OSError), open(descriptor, "wb") as target:
            while size := self._secured.recv_into(buffer):
                target.write(buffer[:size])
                target.flush()


@functools.cache
def _context(secret: str, protocol: int) -> ssl.SSLContext:
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(tunnel.credentials(secret))
        return tunnel_proxy.tls_context(protocol, file.name)
