"""Gives every local task of a script the same standard input.

Only one task has the real input. It copies what the script reads to a nameless file of the launcher, from which the
other tasks and restarted ones read. Input that the script never asks for stays unread, as with `python script.py`.
"""

from __future__ import annotations

import io
import os
import sys
import time
from typing import Any

from tfdist_ext.cluster import environment

# The first byte of the file tells whether the input has ended; the input follows.
_ENDED = b"\x01"
# A person may be typing.
_TIMEOUT_SECONDS = 24 * 3600.0
_POLL_SECONDS = 0.05


def share() -> None:
    """Replaces `sys.stdin` in a task of the launcher, and does nothing elsewhere."""
    role, _, descriptor = (environment.variable(environment.INPUT_RECORD) or "").partition(":")
    environment.set_variable(environment.INPUT_RECORD, None)
    if descriptor and sys.stdin is not None:
        raw = _SharedInput(int(descriptor), is_recording=role == "record")
        sys.stdin = io.TextIOWrapper(
            io.BufferedReader(raw), sys.stdin.encoding, sys.stdin.errors, newline="\n"
        )


class _SharedInput(io.RawIOBase):
    name = "<stdin>"

    def __init__(self, record: int, is_recording: bool):
        super().__init__()
        self._record, self._is_recording = record, is_recording
        self._position = len(_ENDED)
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
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while True:
            has_ended = os.pread(self._record, 1, 0) == _ENDED
            if (data := os.pread(self._record, size, self._position)) or has_ended:
                return data
            if self._is_recording:
                self._append(os.read(self._source, size))
            elif time.monotonic() < deadline:
                time.sleep(_POLL_SECONDS)
            else:
                raise TimeoutError("This worker reads standard input that the leader has not read.")

    def _append(self, data: bytes) -> None:
        if not data:
            os.pwrite(self._record, _ENDED, 0)
        num_written = 0
        while num_written < len(data):
            num_written += os.pwrite(self._record, data[num_written:], self._position + num_written)
