"""Carries short messages within a host as packets on Unix sockets, without ZeroMQ's I/O thread.

The kernel takes a packet whole or not at all, so nothing is queued here: a message that it refuses uses ZeroMQ.
A packet that was sent is already in the receiver's socket, so draining the sockets finds all earlier packets.

Both ends check that the other belongs to the same user. AES-GCM protects the body and a payload under 64 KiB, with a
key from the receiver's HELLO. A longer payload is not encrypted, as in `bulk.py`. The layout keeps payloads aligned:

    long payload | encrypted(short payload | body) | trailer
"""

from __future__ import annotations

import dataclasses
import functools
import hmac
import os
import secrets
import socket
import struct
from collections.abc import Callable
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tfdist_ext._src.collectives.transport.framing import MAX_BODY_BYTES, ProtocolViolation
from tfdist_ext._src.collectives.transport.handshake import Identity
from tfdist_ext._src.collectives.transport.inbox import Inbox
from tfdist_ext._src.collectives.transport.links import BACKLOG, ZERO_COPY_BYTES
from tfdist_ext._src.collectives.transport.records import Allocator

MAX_PACKET_PAYLOAD_BYTES = 1 << 20
# source rank, bytes of the long payload, bytes of the short payload
_TRAILER = struct.Struct("!HII")
_CREDENTIALS = struct.Struct("iII")
_NONCE_BYTES, _TAG_BYTES = 12, 16
_BUFFER_BYTES = MAX_PACKET_PAYLOAD_BYTES + MAX_BODY_BYTES + _TAG_BYTES + _TRAILER.size
# Limits the data under one key, as in `records.py`.
_PACKETS_PER_KEY = 1 << 18
_PREFIX = "\0tfdist_ext-packets-"


def _cipher(secret: str, source: int, incarnation: int | None, first_packet: int) -> AESGCM:
    return AESGCM(hmac.digest(secret.encode(), f"{source} {incarnation} {first_packet}".encode(), "sha256"))


def _new_socket() -> socket.socket:
    created = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    created.setblocking(False)
    return created


def _is_same_user(connection: socket.socket) -> bool:
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return _CREDENTIALS.unpack(credentials)[1] == os.geteuid()


class PacketLink:
    """The sending end of the connection to one peer.

    Raises:
        OSError: The peer's socket does not exist, or belongs to another user.
    """

    def __init__(self, identity: Identity, name: str, secret: str):
        self.num_sent = 0
        self._rank = identity.rank
        self._cipher_from = functools.partial(_cipher, secret, identity.rank, identity.incarnation)
        self._socket = _new_socket()
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * MAX_PACKET_PAYLOAD_BYTES)
            self._socket.connect(_PREFIX + name)
            if not _is_same_user(self._socket):
                raise PermissionError("The socket belongs to another user.")
        except OSError:
            self._socket.close()
            raise

    def send(self, body: bytes, payload: Any) -> bool:
        """Copies a message to the peer's socket without blocking, and returns whether the kernel took it."""
        if not self.num_sent % _PACKETS_PER_KEY:
            self._cipher = self._cipher_from(self.num_sent)
        if payload.nbytes < ZERO_COPY_BYTES:
            trailer = _TRAILER.pack(self._rank, 0, payload.nbytes)
            payload, body = b"", payload.tobytes() + body
        else:
            trailer = _TRAILER.pack(self._rank, payload.nbytes, 0)
        # The nonce of a refused packet is used again; its ciphertext has not left this process.
        encrypted = self._cipher.encrypt(self.num_sent.to_bytes(_NONCE_BYTES, "big"), body, trailer)
        try:
            self._socket.sendmsg((payload, encrypted, trailer), (), socket.MSG_NOSIGNAL)
        except OSError:
            return False
        self.num_sent += 1
        return True

    def close(self) -> None:
        """Closes the connection. The peer can still read what was sent."""
        self._socket.close()


@dataclasses.dataclass
class _Incoming:
    """The receiving end of a connection. Its source is known after the first authentic packet."""

    connection: socket.socket
    source: int | None = None
    num_received: int = 0
    cipher: AESGCM | None = None


class Packets:
    """The packet sockets of one task. Used under the engine's lock.

    Args:
        identity: This task.
        allocate: Provides the memory of received payloads.
        incarnation_of: Returns the incarnation of a peer.
        on_message: Called with the source, sequence number, body and payload of a packet.
        on_failure: Called with the rank and the error if a peer's connection delivers a damaged packet.

    Attributes:
        announcement: What peers need to send packets here.
        inbox: Polls the receiving sockets.
    """

    def __init__(
        self,
        identity: Identity,
        *,
        allocate: Allocator,
        incarnation_of: Callable[[int], int | None],
        on_message: Callable[[int, int, bytes, memoryview], None],
        on_failure: Callable[[int, Exception], None],
    ):
        self._identity, self._allocate, self._incarnation_of = identity, allocate, incarnation_of
        self._on_message, self._on_failure = on_message, on_failure
        self.announcement = {"packets": secrets.token_hex(16), "secret": secrets.token_hex(32)}
        self._unconnected = set(range(len(identity.task_names))) - {identity.rank}
        self._connections: set[socket.socket] = set()
        self._buffer: memoryview | None = None
        self._listener = _new_socket()
        self._listener.bind(_PREFIX + self.announcement["packets"])
        self._listener.listen(BACKLOG)
        self.inbox = Inbox()

    def start(self) -> None:
        """Starts to receive, once the incarnations of all peers are known."""
        self.inbox.add(self._listener, self._accept)

    def connect(self, announcement: dict[str, Any]) -> PacketLink | None:
        """Returns a connection to a peer on this host, or None if that fails. At most once for each peer."""
        try:
            return PacketLink(self._identity, str(announcement["packets"]), str(announcement["secret"]))
        except (KeyError, OSError):
            return None

    def close(self) -> None:
        """Closes the receiving sockets."""
        self.inbox.close()
        self._buffer = None
        for one in (self._listener, *self._connections):
            one.close()

    def _accept(self) -> None:
        try:
            connection, _ = self._listener.accept()
        except OSError:
            # Out of descriptors. The error ends the group, and must not repeat while it closes.
            self.inbox.remove(self._listener)
            raise
        if not _is_same_user(connection):
            connection.close()
            return
        connection.setblocking(False)
        self._connections.add(connection)
        self.inbox.add(connection, functools.partial(self._receive, _Incoming(connection)))

    def _receive(self, incoming: _Incoming) -> None:
        if self._buffer is None:
            self._buffer = self._allocate(_BUFFER_BYTES)
        size = incoming.connection.recv_into(self._buffer)
        try:
            if size:
                self._deliver(incoming, self._buffer, size - _TRAILER.size)
                return
        except ProtocolViolation as violation:
            if incoming.source is not None:
                self._on_failure(incoming.source, violation)
        # The peer's link reports whether it has left or is lost.
        self.inbox.remove(incoming.connection)
        self._connections.remove(incoming.connection)
        incoming.connection.close()

    def _deliver(self, incoming: _Incoming, buffer: memoryview, end: int) -> None:
        if end < _TAG_BYTES:
            raise ProtocolViolation("a truncated packet")
        trailer, sequence = buffer[end : end + _TRAILER.size], incoming.num_received
        source, long_bytes, short_bytes = _TRAILER.unpack(trailer)
        if source != incoming.source and (sequence or source not in self._unconnected):
            raise ProtocolViolation(f"a packet that claims to come from rank {source}")
        if incoming.cipher is None or not sequence % _PACKETS_PER_KEY:
            incoming.cipher = _cipher(
                self.announcement["secret"], source, self._incarnation_of(source), sequence
            )
        try:
            plain = incoming.cipher.decrypt(
                sequence.to_bytes(_NONCE_BYTES, "big"), buffer[long_bytes:end], trailer
            )
        except InvalidTag:
            raise ProtocolViolation("data that failed authentication") from None
        if not sequence:
            incoming.source = source
            self._unconnected.remove(source)
        incoming.num_received += 1
        if long_bytes > _BUFFER_BYTES // 4:
            payload, self._buffer = buffer[:long_bytes], None
        elif long_bytes:  # A message that is kept must not hold many times its size.
            payload = memoryview(bytes(buffer[:long_bytes]))
        else:
            payload = memoryview(plain)[:short_bytes]
        self._on_message(source, sequence, plain[short_bytes:], payload)
