"""Polls the sockets that either the engine thread or a waiting caller reads. Linux only."""

from __future__ import annotations

import contextlib
import select
import socket
from collections.abc import Callable

# More than the packets that fit into the buffer of one socket.
_MOST_ROUNDS = 1 << 16


class Inbox:
    """A set of sockets that wakes the engine thread only on request. All methods but `poll` need the engine's lock."""

    def __init__(self) -> None:
        self._callbacks: dict[int, Callable[[], None]] = {}
        # The engine polls the gate, whose mask can change without waking it.
        self._sockets, self._gate = select.epoll(), select.epoll()
        self._gate.register(self._sockets, 0)
        self._wakes_engine = False
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_reader.setblocking(False)
        self._wake_writer.setblocking(False)
        # Only `poll` sees the wake-up, so that no other thread can consume it.
        self._waiter = select.poll()
        self._waiter.register(self._sockets, select.POLLIN)
        self._waiter.register(self._wake_reader, select.POLLIN)
        self._wake_event = (self._wake_reader.fileno(), select.POLLIN)

    def fileno(self) -> int:
        """Returns the descriptor that the engine thread polls."""
        return self._gate.fileno()

    def add(self, source: socket.socket, callback: Callable[[], None]) -> None:
        """Has `read` call `callback` if `source` is readable."""
        self._sockets.register(source, select.EPOLLIN)
        self._callbacks[source.fileno()] = callback

    def remove(self, source: socket.socket) -> None:
        """Reverses `add`."""
        self._sockets.unregister(source)
        del self._callbacks[source.fileno()]

    def set_wakes_engine(self, wakes_engine: bool) -> None:
        """Sets whether a readable socket makes `fileno` readable."""
        if wakes_engine != self._wakes_engine:
            self._gate.modify(self._sockets, select.EPOLLIN if wakes_engine else 0)
            self._wakes_engine = wakes_engine

    def poll(self, timeout_seconds: float) -> None:
        """Waits for a readable socket or for `interrupt`. One thread at a time."""
        if self._wake_event in self._waiter.poll(1000 * timeout_seconds):
            with contextlib.suppress(OSError):
                self._wake_reader.recv(4096)

    def interrupt(self) -> None:
        """Ends the current or the next `poll`."""
        with contextlib.suppress(BlockingIOError):
            self._wake_writer.send(b"\0")

    def read(self) -> bool:
        """Runs the callback of each readable socket once, and returns whether there was any."""
        ready = self._sockets.poll(0, 16)
        for descriptor, _ in ready:
            self._callbacks[descriptor]()
        return bool(ready)

    def drain(self) -> None:
        """Reads everything that has arrived."""
        for _ in range(_MOST_ROUNDS):
            if not self.read():
                return

    def close(self) -> None:
        """Closes its own descriptors, but not the sockets that were added."""
        self._callbacks.clear()
        for one in (self._gate, self._sockets, self._wake_writer, self._wake_reader):
            one.close()
