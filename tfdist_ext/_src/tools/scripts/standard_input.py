"""Gives every task of a launcher the same standard input.

Only one task has the real input. It copies what the script reads to a nameless file of the launcher, from which the
other tasks and restarted ones read. Input that the script never asks for stays unread, as with `python script.py`.
A task on another host gets a socket in place of the file, and asks the launcher for each piece.
"""

from __future__ import annotations

import io
import os
import select
import stat
import sys
import threading
import time
from typing import Any

from tfdist_ext._src.cluster import environment

# The first byte of the file tells whether the input has ended; the input follows.
_ENDED = b"\x01"
# A person may be typing.
_TIMEOUT_SECONDS = 24 * 3600.0
_POLL_SECONDS = 0.05
_MAX_DATAGRAM_BYTES = 32_768
_NOT_READ = "This worker reads standard input that the leader has not read."
# In the launcher, the read of a leader that has ended may still be waiting.
_recording = threading.Lock()


def share() -> None:
    """Replaces `sys.stdin` in a task of the launcher, and does nothing elsewhere."""
    role, _, descriptor = (environment.variable(environment.INPUT_RECORD) or "").partition(":")
    environment.set_variable(environment.INPUT_RECORD, None)
    if descriptor and sys.stdin is not None:
        kind = _RemoteInput if stat.S_ISSOCK(os.fstat(int(descriptor)).st_mode) else _SharedInput
        raw = kind(int(descriptor), is_recording=role == "record")
        sys.stdin = io.TextIOWrapper(
            io.BufferedReader(raw), sys.stdin.encoding, sys.stdin.errors, newline="\n"
        )


class _SharedInput(io.RawIOBase):
    name = "<stdin>"

    def __init__(self, record: int, is_recording: bool):
        super().__init__()
        self._record, self._is_recording = record, is_recording
        self._position = 0
        # `input` would bypass `sys.stdin` if this were descriptor 0 and a terminal.
        self._source = os.dup(0)

    def readable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._source

    def isatty(self) -> bool:
        return os.isatty(self._source)

    def readinto(self, buffer: Any) -> int:
        data = self._next(len(buffer))
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _next(self, size: int) -> bytes:
        return read(self._record, self._position, size, self._source if self._is_recording else None)


class _RemoteInput(_SharedInput):
    def _next(self, size: int) -> bytes:
        os.write(self._record, b"%d" % min(size, _MAX_DATAGRAM_BYTES))
        if not select.select([self._record], [], [], _TIMEOUT_SECONDS)[0]:
            raise TimeoutError(_NOT_READ)
        return os.read(self._record, size)


def read(record: int, position: int, size: int, source: int | None) -> bytes:
    """Returns up to `size` bytes of the input from a position, or none at its end.

    Args:
        record: The descriptor of the shared file.
        position: The number of bytes that the task has read.
        size: The largest number of bytes to return.
        source: The descriptor to read if the file lacks the bytes; None waits for another reader.
    """
    deadline, offset = time.monotonic() + _TIMEOUT_SECONDS, len(_ENDED) + position
    while True:
        has_ended = os.pread(record, 1, 0) == _ENDED
        if (data := os.pread(record, size, offset)) or has_ended:
            return data
        if source is not None and _recording.acquire(blocking=False):
            try:
                _append(record, os.read(source, size))
            finally:
                _recording.release()
        elif time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        else:
            raise TimeoutError(_NOT_READ)


def _append(record: int, data: bytes) -> None:
    if not data:
        os.pwrite(record, _ENDED, 0)
    end, num_written = max(len(_ENDED), os.fstat(record).st_size), 0
    while num_written < len(data):
        num_written += os.pwrite(record, data[num_written:], end + num_written)
