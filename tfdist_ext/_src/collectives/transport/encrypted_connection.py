"""The two ends of a one-way AES-GCM connection, each with a thread that owns its sockets.

Setup has a deadline. After it, a blocked thread is woken by TCP keepalive or by `close`, which the mesh calls when the
peer's heartbeats stop. A send timeout would mistake a peer that holds the Python lock for a dead one.
"""

from __future__ import annotations

import abc
import contextlib
import math
import queue
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from absl import logging

from tfdist_ext._src.collectives.transport import records
from tfdist_ext._src.collectives.transport.addresses import Address
from tfdist_ext._src.collectives.transport.framing import ProtocolViolation

_SETUP_SECONDS = 30.0
_TOKEN_SECONDS = 5.0
_TOKEN_BYTES = 16
_KEEPALIVE_PROBES = 4
_MAX_KEEPALIVE_SECONDS = 60


class _End(abc.ABC):
    """A thread whose blocking socket calls another thread can interrupt."""

    def __init__(self, on_failure: Callable[[Exception], None]):
        self._on_failure = on_failure
        self._lock = threading.Lock()
        self._sockets: set[socket.socket] = set()
        self._closed = threading.Event()
        self._is_established = False
        self._thread = threading.Thread(target=self._run, name="tfdist_ext AES-GCM", daemon=True)

    def close(self) -> None:
        """Ends the connection and drops what is queued; never blocks."""
        with self._lock:
            self._closed.set()
            for opened in self._sockets:
                with contextlib.suppress(OSError):
                    opened.shutdown(socket.SHUT_RDWR)

    def join(self, timeout_seconds: float) -> None:
        """Waits for the thread to end after `close`."""
        self._thread.join(timeout_seconds)

    @abc.abstractmethod
    def _transfer(self) -> None:
        """Sets the connection up and serves it until it ends."""

    def _run(self) -> None:
        try:
            self._transfer()
        except Exception as error:
            if self._closed.is_set():
                return
            if self._is_established:
                self._on_failure(error)
            else:
                log_fallback(error)

    @contextlib.contextmanager
    def _owning(self, opened: socket.socket) -> Iterator[socket.socket]:
        try:
            with self._lock:
                if self._closed.is_set():
                    raise ConnectionAbortedError
                self._sockets.add(opened)
            yield opened
        finally:
            with self._lock:
                self._sockets.discard(opened)
                opened.close()


class Sender(_End):
    """Listens on a temporary port until the receiver connects, then sends to it.

    Args:
        host: Numeric address of the interface to listen on.
        on_failure: Called in the thread if the established connection fails.

    Attributes:
        offer: What the receiver needs. It includes the secret, so it must be sent over an encrypted connection.
        num_sent: Number of messages queued so far.

    Raises:
        OSError: No port can be opened.
    """

    def __init__(self, host: str, on_failure: Callable[[Exception], None]):
        super().__init__(on_failure)
        self._secret = secrets.token_bytes(records.SECRET_BYTES)
        # Only distinguishes the receiver from stray connections; it gives no access to the data.
        self._token = secrets.token_bytes(_TOKEN_BYTES)
        self._queue: queue.SimpleQueue[tuple[bytes, memoryview, threading.Event] | None] = queue.SimpleQueue()
        self._unsent: set[threading.Event] = set()
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        both_families = host == "::" and socket.has_dualstack_ipv6()
        self._listener = socket.create_server((host, 0), family=family, dualstack_ipv6=both_families)
        port = self._listener.getsockname()[1]
        self.offer = {"port": port, "secret": self._secret.hex(), "token": self._token.hex()}
        self.num_sent = 0
        self._thread.start()

    def send(self, head: bytes, payload: Any, *, track: bool = False) -> threading.Event | None:
        """Queues one message without copying it; see `Link.send`."""
        self.num_sent += 1
        sent = threading.Event()
        with self._lock:
            if self._closed.is_set():
                return None
            self._unsent.add(sent)
        self._queue.put((head, memoryview(payload).cast("B"), sent))
        return sent if track else None

    def close(self) -> None:
        """Ends the connection and releases every caller that waits for a queued message."""
        super().close()
        self._queue.put(None)
        with self._lock:
            while self._unsent:
                self._unsent.pop().set()

    def _transfer(self) -> None:
        with self._owning(self._accept()) as connection:
            connection.settimeout(None)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            writer = records.RecordWriter(connection, self._secret)
            writer.write(b"", memoryview(b""))
            self._is_established = True
            while self._write_next(writer):
                pass

    def _write_next(self, writer: records.RecordWriter) -> bool:
        # A function of its own, so that an idle thread holds no reference to a pooled buffer.
        message = self._queue.get()
        if message is None:
            return False
        head, payload, sent = message
        writer.write(head, payload)
        with self._lock:
            self._unsent.discard(sent)
        sent.set()
        return True

    def _accept(self) -> socket.socket:
        deadline = time.monotonic() + _SETUP_SECONDS
        token = records.allocate_new(_TOKEN_BYTES)
        with self._owning(self._listener) as listener:
            while (remaining := deadline - time.monotonic()) > 0:
                listener.settimeout(remaining)
                with self._owning(listener.accept()[0]) as candidate, contextlib.suppress(OSError):
                    candidate.settimeout(_TOKEN_SECONDS)
                    records.receive_exactly(candidate, token)
                    if secrets.compare_digest(token, self._token):
                        return candidate.dup()
        raise TimeoutError("timed out")


class Receiver(_End):
    """Connects to a `Sender` and receives from it. All callbacks run in its thread.

    Args:
        address: The sender's address in the cluster; only the port comes from the offer.
        offer: `Sender.offer`.
        peer_timeout_seconds: Time without an answer from the sender's host after which the connection fails.
        allocate: Provides the memory of payloads.
        on_established: Called when the first record has been authenticated.
        on_message: Called with the head and payload of each later message.
        on_failure: Called if the established connection fails.
    """

    def __init__(
        self,
        address: Address,
        offer: Mapping[str, Any],
        *,
        peer_timeout_seconds: float,
        allocate: records.Allocator,
        on_established: Callable[[], None],
        on_message: Callable[[memoryview, memoryview], None],
        on_failure: Callable[[Exception], None],
    ):
        super().__init__(on_failure)
        self._address, self._offer = address, offer
        self._peer_timeout_seconds = peer_timeout_seconds
        self._allocate = allocate
        self._on_established, self._on_message = on_established, on_message
        self._thread.start()

    def _transfer(self) -> None:
        secret, token = bytes.fromhex(self._offer["secret"]), bytes.fromhex(self._offer["token"])
        if len(secret) != records.SECRET_BYTES or len(token) != _TOKEN_BYTES:
            raise ProtocolViolation("an invalid offer")
        family = socket.AF_INET6 if self._address.uses_ipv6 else socket.AF_INET
        with self._owning(socket.socket(family)) as connection:
            connection.settimeout(_SETUP_SECONDS)
            connection.connect((self._address.host, self._offer["port"]))
            connection.sendall(token)
            reader = records.RecordReader(connection, secret, self._allocate)
            reader.read()
            _enable_keepalive(connection, self._peer_timeout_seconds)
            connection.settimeout(None)
            self._is_established = True
            self._on_established()
            try:
                while True:
                    self._on_message(*reader.read())
            except ProtocolViolation as violation:
                self._on_failure(violation)
                # If the socket closed first, the peer's report of that could hide the cause.
                self._closed.wait(self._peer_timeout_seconds)


def _enable_keepalive(connection: socket.socket, timeout_seconds: float) -> None:
    interval = min(max(1, math.ceil(timeout_seconds / (_KEEPALIVE_PROBES + 1))), _MAX_KEEPALIVE_SECONDS)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, interval)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval)
    # Probing continues for this long. The extra interval is the idle time that may precede an outage.
    timeout_ms = math.ceil(min(1000 * (timeout_seconds + interval), 2**31 - 1))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_ms)


def log_fallback(error: Exception) -> None:
    """Warns once per process that a connection could not be set up."""
    logging.log_first_n(
        logging.WARNING,
        "Cannot open a second connection between workers (%r). Large messages use the configured port, which is "
        "also encrypted but slower. For full speed, allow all TCP ports between the workers.",
        1,
        error,
    )
