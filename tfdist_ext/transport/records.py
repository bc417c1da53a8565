"""Writes and reads messages on a TCP connection as AES-256-GCM records.

A message is one record with two lengths, one with the head, and as many as the payload needs. The size of each record
follows from authenticated data, so the reader never parses or allocates on the basis of unverified bytes.

The nonce is the position of the record in the stream and is not transmitted. A record that was modified, replayed,
reordered or that follows a dropped one fails authentication. A secret must be used by one writer only.
"""

from __future__ import annotations

import itertools
import socket
import struct
from collections.abc import Callable, Iterator

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from tfdist_ext.transport.framing import MAX_PAYLOAD_BYTES, ProtocolViolation

SECRET_BYTES = 32
# Bounds the ciphertext buffer. Smaller records would acquire the Python lock more often.
_RECORD_BYTES = 512 * 1024
# The security margin of GCM shrinks with the data under one key. This limits it to 32 GiB.
_RECORDS_PER_KEY = 1 << 16
_NONCE_BYTES = 12
_TAG_BYTES = 16
_LENGTHS = struct.Struct("!IQ")

# Returns a writable buffer of the given number of bytes.
Allocator = Callable[[int], memoryview]


def allocate_new(num_bytes: int) -> memoryview:
    """An `Allocator` that does not reuse memory."""
    return memoryview(bytearray(num_bytes))


def _ciphers_and_nonces(secret: bytes) -> Iterator[tuple[AESGCM, bytes]]:
    for first in itertools.count(0, _RECORDS_PER_KEY):
        cipher = AESGCM(HKDFExpand(SHA256(), 32, b"tfdist_ext records from %d" % first).derive(secret))
        for position in range(first, first + _RECORDS_PER_KEY):
            yield cipher, position.to_bytes(_NONCE_BYTES, "big")


def receive_exactly(connection: socket.socket, buffer: memoryview) -> None:
    """Fills `buffer`, or raises `OSError` if the connection ends first."""
    while buffer.nbytes:
        count = connection.recv_into(buffer, 0, socket.MSG_WAITALL)
        if not count:
            raise ConnectionError("closed by the other end")
        buffer = buffer[count:]


class RecordWriter:
    """The encrypting end of a connection."""

    def __init__(self, connection: socket.socket, secret: bytes):
        self._connection = connection
        self._ciphers = _ciphers_and_nonces(secret)
        self._ciphertext = allocate_new(_RECORD_BYTES + _TAG_BYTES)

    def write(self, head: bytes, payload: memoryview) -> None:
        """Sends one message; blocks until the kernel has taken it."""
        lengths = bytes(self._encrypt(_LENGTHS.pack(len(head), payload.nbytes)))
        self._connection.sendall(lengths + self._encrypt(head))
        for start in range(0, payload.nbytes, _RECORD_BYTES):
            self._connection.sendall(self._encrypt(payload[start : start + _RECORD_BYTES]))

    def _encrypt(self, plaintext: bytes | memoryview) -> memoryview:
        cipher, nonce = next(self._ciphers)
        record = self._ciphertext[: len(plaintext) + _TAG_BYTES]
        cipher.encrypt_into(nonce, plaintext, None, record)
        return record


class RecordReader:
    """The decrypting end of a connection."""

    def __init__(self, connection: socket.socket, secret: bytes, allocate: Allocator = allocate_new):
        self._connection = connection
        self._ciphers = _ciphers_and_nonces(secret)
        self._ciphertext = allocate_new(_RECORD_BYTES + _TAG_BYTES)
        self._allocate = allocate

    def read(self) -> tuple[memoryview, memoryview]:
        """Returns the head and payload of the next message, once all of it is authenticated.

        Raises:
            ProtocolViolation: A record is not authentic, or the message is too large.
            OSError: The connection ended.
        """
        head_bytes, payload_bytes = _LENGTHS.unpack(self._decrypt_into(allocate_new(_LENGTHS.size)))
        if head_bytes > _RECORD_BYTES or payload_bytes > MAX_PAYLOAD_BYTES:
            raise ProtocolViolation(f"a message of {head_bytes + payload_bytes} bytes")
        head = self._decrypt_into(allocate_new(head_bytes))
        payload = self._allocate(payload_bytes)
        for start in range(0, payload_bytes, _RECORD_BYTES):
            self._decrypt_into(payload[start : start + _RECORD_BYTES])
        return head, payload

    def _decrypt_into(self, plaintext: memoryview) -> memoryview:
        cipher, nonce = next(self._ciphers)
        record = self._ciphertext[: len(plaintext) + _TAG_BYTES]
        receive_exactly(self._connection, record)
        try:
            cipher.decrypt_into(nonce, record, None, plaintext)
        except InvalidTag:
            raise ProtocolViolation("data that failed authentication") from None
        return plaintext
