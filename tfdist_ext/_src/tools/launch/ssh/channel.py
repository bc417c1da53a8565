"""Carries messages between the launcher and an agent, and notices when the other side is gone.

A message is a JSON object with a binary payload. An idle side sends an empty message every second.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import select
import struct
import threading
from collections.abc import Callable
from typing import Any

# Raise the number when the messages change.
PROTOCOL = 3
# The first bytes of each side. A login script may print before them.
_GREETING = b"\0tfdist-ext agent\0"
_SIZES = struct.Struct("<II")
_MAX_BYTES = 64 << 20
_IDLE_SECONDS = 1.0

Message = dict[str, Any]


class _Ended(Exception):
    pass


class Channel:
    """One side of a connection. Thread-safe.

    Args:
        reader: The descriptor to read. The channel owns it.
        writer: The descriptor to write. The channel owns it.
        on_message: Called with each message and its payload, in order. While it runs, silence is not counted.
        on_end: Called once with the reason, after the last message.
        timeout_seconds: Returns how long the other side may be silent at present.
    """

    def __init__(
        self,
        reader: int,
        writer: int,
        *,
        on_message: Callable[[Message, bytes], None],
        on_end: Callable[[str], None],
        timeout_seconds: Callable[[], float],
    ):
        self._reader, self._writer, self._timeout_seconds = reader, writer, timeout_seconds
        self._on_message, self._on_end = on_message, on_end
        self._received = bytearray()
        self._poll = select.poll()
        self._poll.register(reader, select.POLLIN)
        self._outgoing: queue.SimpleQueue[tuple[bytes, threading.Event] | None] = queue.SimpleQueue()
        self._is_broken = False

    def open(self) -> None:
        """Starts to read and write."""
        for target in (self._read, self._write):
            threading.Thread(target=target, daemon=True).start()

    def send(self, message: Message, payload: bytes = b"", *, wait: bool = False) -> None:
        """Queues a message. With `wait`, returns when it is written or the connection has ended."""
        text, is_written = json.dumps(message).encode(), threading.Event()
        self._outgoing.put((_SIZES.pack(len(text), len(payload)) + text + payload, is_written))
        while wait and not self._is_broken and not is_written.wait(_IDLE_SECONDS):
            pass

    def close(self) -> None:
        """Ends the stream to the other side after the queued messages."""
        self._outgoing.put(None)

    def _write(self) -> None:
        with contextlib.suppress(OSError), open(self._writer, "wb") as stream:
            item: tuple[bytes, threading.Event] | None = (_GREETING, threading.Event())
            while item is not None:
                stream.write(item[0])
                stream.flush()
                item[1].set()
                try:
                    item = self._outgoing.get(timeout=_IDLE_SECONDS)
                except queue.Empty:
                    item = (_SIZES.pack(0, 0), threading.Event())
        self._is_broken = True

    def _read(self) -> None:
        reason = "an internal error"
        try:
            while _GREETING not in self._received:
                del self._received[: -len(_GREETING)]
                self._receive()
            self._take(self._received.index(_GREETING) + len(_GREETING))
            while True:
                sizes = _SIZES.unpack(self._take(_SIZES.size))
                if max(sizes) > _MAX_BYTES:
                    raise _Ended("another program wrote to the connection; check the login scripts")
                text, payload = map(self._take, sizes)
                if text:
                    self._on_message(json.loads(text), payload)
        except _Ended as ended:
            reason = str(ended)
        finally:
            self._is_broken = True
            os.close(self._reader)
            self._on_end(reason)

    def _take(self, size: int) -> bytes:
        while len(self._received) < size:
            self._receive()
        taken = bytes(self._received[:size])
        del self._received[:size]
        return taken

    def _receive(self) -> None:
        # Counting the waits leaves out any time for which this process was suspended.
        silent_seconds = 0.0
        while not self._poll.poll(_IDLE_SECONDS * 1000):
            silent_seconds += _IDLE_SECONDS
            if silent_seconds >= self._timeout_seconds():
                raise _Ended(f"no response for {silent_seconds:.0f} s")
        with contextlib.suppress(OSError):
            if data := os.read(self._reader, 1 << 20):
                self._received += data
                return
        raise _Ended("the connection was closed")
