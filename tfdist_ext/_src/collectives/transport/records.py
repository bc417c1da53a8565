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

from tfdist_ext._src.collectives.transport.framing import MAX_PAYLOAD_BYTES, ProtocolViolation

SECRET_BYTES = 32
# Bounds the ciphertext buffer. Smaller records would acquire the Python lock more often.
_RECORD_BYTES = 512 * 1024
# The security margin of GCM shrinks with the data under one key. This limits it to 32 GiB.
_RECORDS_PER_KEY = 1 << 16
_NONCE_BYTES = 12
_TAG_BYTES = 16
_LENGTHS = struct.Struct("!IQ")
_BUFFER_BYTES = _LENGTHS.size + 2 * _RECORD_BYTES + 3 * _TAG_BYTES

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


def _batches(head: memoryview, payload: memoryview) -> list[list[memoryview]]:
    """Returns the plaintexts of a message by system call. The head goes with the first record of the payload."""
    records = [payload[start : start + _RECORD_BYTES] for start in range(0, payload.nbytes, _RECORD_BYTES)]
    return [[head, *records[:1]], *([record] for record in records[1:])]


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
        self._ciphertext = allocate_new(_BUFFER_BYTES)

    def write(self, head: bytes, payload: memoryview) -> None:
        """Sends one message; blocks until the kernel has taken it."""
        first, *others = _batches(memoryview(head), payload)
        for plaintexts in ([memoryview(_LENGTHS.pack(len(head), payload.nbytes)), *first], *others):
            end = 0
            for plaintext in plaintexts:
                cipher, nonce = next(self._ciphers)
                start, end = end, end + plaintext.nbytes + _TAG_BYTES
                cipher.encrypt_into(nonce, plaintext, None, self._ciphertext[start:end])
            self._connection.sendall(self._ciphertext[:end])


class RecordReader:
    """The decrypting end of a connection."""

    def __init__(self, connection: socket.socket, secret: bytes, allocate: Allocator = allocate_new):
        self._connection = connection
        self._ciphers = _ciphers_and_nonces(secret)
        self._ciphertext = allocate_new(_BUFFER_BYTES)
        self._allocate = allocate

    def read(self) -> tuple[memoryview, memoryview]:
        """Returns the head and payload of the next message, once all of it is authenticated.

        Raises:
            ProtocolViolation: A record is not authentic, or the message is too large.
            OSError: The connection ended.
        """
        self._decrypt_into([lengths := allocate_new(_LENGTHS.size)])
        head_bytes, payload_bytes = _LENGTHS.unpack(lengths)
        if head_bytes > _RECORD_BYTES or payload_bytes > MAX_PAYLOAD_BYTES:
            raise ProtocolViolation(f"a message of {head_bytes + payload_bytes} bytes")
        head, payload = allocate_new(head_bytes), self._allocate(payload_bytes)
        for plaintexts in _batches(head, payload):
            self._decrypt_into(plaintexts)
        return head, payload

    def _decrypt_into(self, plaintexts: list[memoryview]) -> None:
        records = self._ciphertext[: sum(plaintext.nbytes + _TAG_BYTES for plaintext in plaintexts)]
        receive_exactly(self._connection, records)
        for plaintext in plaintexts:
            cipher, nonce = next(self._ciphers)
            record, records = (
                records[: plaintext.nbytes + _TAG_BYTES],
                records[plaintext.nbytes + _TAG_BYTES :],
            )
            try:
                cipher.decrypt_into(nonce, record, None, plaintext)
            except InvalidTag:
                raise ProtocolViolation("data that failed authentication") from None
