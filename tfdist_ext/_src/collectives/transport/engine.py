"""Runs the callbacks of a group's sockets, one at a time.

One lock guards the sockets and the state above them. The engine thread holds it except while it polls, and only
that thread touches the sockets given to `watch`. Waking it costs more than a short message, so a caller may take
the lock to send (`call_now`) and to read the inbox (`receive_until`).
"""

from __future__ import annotations

import collections
import os
import socket
import threading
import time
from collections.abc import Callable
from typing import Any

import zmq
from absl import logging

from tfdist_ext._src.collectives.transport.inbox import Inbox
from tfdist_ext._src.collectives.transport.signals import uninterrupted

# A tick follows the work of a caller within this time.
TICK_SECONDS = 0.1
# Bounds the delay of signal handlers. After a longer wait, a hand-over between threads is negligible.
_RECEIVE_SECONDS = 0.05


class Engine:
    """A poll loop in a daemon thread.

    Args:
        name: Name of the thread.
        tick: Called after every wake-up; returns the seconds after which to call it again at the latest.
        on_crash: Called with an exception that no callback handled; the loop goes on.
        on_stop: Called in the thread as its last act.
    """

    def __init__(
        self,
        name: str,
        *,
        tick: Callable[[], float],
        on_crash: Callable[[Exception], None],
        on_stop: Callable[[], None],
    ):
        self._tick = tick
        self._on_crash = on_crash
        self._on_stop = on_stop
        self._calls: collections.deque[Callable[[], None]] = collections.deque()
        self._callbacks: dict[object, Callable[[], None]] = {}
        self._poller = zmq.Poller()
        self._lock = threading.Lock()
        self._process = os.getpid()
        # The caller that is running callbacks, and the condition of the caller that polls the inbox.
        self._caller: int | None = None
        self._awaited: Callable[[], bool] | None = None
        self._inbox: Inbox | None = None
        self._expects_messages: Callable[[], bool] = bool
        self._delay = 0.0
        self._stopping = False
        self._finished = False
        self._waking = False
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_reader.setblocking(False)
        self._wake_writer.setblocking(False)
        self._poller.register(self._wake_reader, zmq.POLLIN)
        self._callbacks[self._wake_reader.fileno()] = self._drain_wake_ups
        # A daemon: a task whose main thread ends must not be kept alive by its links.
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Starts the thread."""
        self._thread.start()

    def watch(self, source: zmq.Socket | int, callback: Callable[[], None]) -> None:
        """Calls `callback` whenever `source` can be read. Before `start`, or in the engine thread."""
        self._poller.register(source, zmq.POLLIN)
        self._callbacks[source] = callback

    def share(self, inbox: Inbox, expects_messages: Callable[[], bool]) -> None:
        """Lets callers read `inbox`. It wakes the engine thread only if a message is expected and none of them does."""
        self._inbox, self._expects_messages = inbox, expects_messages
        self.watch(inbox.fileno(), inbox.drain)

    def call(self, function: Callable[[], None]) -> None:
        """Has `function` run in the engine thread, in the order of the calls. Any thread; never blocks."""
        self._calls.append(function)
        if self._finished:
            self._run_calls()  # Sockets are closed; what is called now can only find that out.
        else:
            self._wake()

    def call_now(self, function: Callable[[], None], is_done: Callable[[], bool] | None = None) -> None:
        """Like `call`, but runs a short function in this thread if the engine is idle.

        With `is_done`, it then continues as `receive_until`, so that an early reply cannot wake the engine thread.
        """
        uninterrupted(self._call_now, function, is_done)

    def receive_until(self, is_done: Callable[[], bool], timeout_seconds: float) -> None:
        """Reads the inbox in this thread until `is_done()`. If it returns earlier, another thread continues."""
        if self._inbox is not None and self._awaited is None and os.getpid() == self._process:
            uninterrupted(self._receive_until, self._inbox, is_done, min(timeout_seconds, _RECEIVE_SECONDS))

    def stop(self) -> None:
        """Ends the loop after the current round. In the engine thread."""
        self._stopping = True

    def join(self, timeout_seconds: float) -> bool:
        """Waits for the end of the thread; returns whether it has ended."""
        # A finalizer can get here while its thread holds the lock.
        if self._thread.is_alive() and self._caller != threading.get_ident():
            self._thread.join(timeout_seconds)
        return not self._thread.is_alive()

    def _call_now(self, function: Callable[[], None], is_done: Callable[[], bool] | None) -> None:
        if self._calls or os.getpid() != self._process or not self._lock.acquire(False):
            self.call(function)
            return
        try:
            self._run_as_caller(function)
            inbox = None if self._stopping else self._inbox
            if inbox is not None:
                self._run_as_caller(inbox.read)
            if is_done is None or is_done() or self._awaited is not None:
                is_done = None
                self._assign_inbox()
        finally:
            self._lock.release()
        if self._delay > TICK_SECONDS:
            self._wake()
        if inbox is not None and is_done is not None:
            self._receive_until(inbox, is_done, _RECEIVE_SECONDS)

    def _receive_until(self, inbox: Inbox, is_done: Callable[[], bool], seconds: float) -> None:
        deadline, is_reader = time.monotonic() + seconds, False
        try:
            while self._lock.acquire(True, seconds):
                try:
                    if self._stopping or (self._awaited is not None and not is_reader):
                        return
                    if is_reader:
                        self._run_as_caller(inbox.read)
                    seconds = deadline - time.monotonic()
                    is_reader = seconds > 0 and not is_done()
                    self._awaited = is_done if is_reader else None
                    self._assign_inbox()
                finally:
                    self._lock.release()
                if not is_reader:
                    return
                inbox.poll(seconds)
        finally:
            if is_reader:
                self._awaited = None
                self._wake()

    def _run_as_caller(self, function: Callable[[], Any]) -> None:
        self._caller = threading.get_ident()
        try:
            self._guard(function)
        except BaseException as error:  # Injected, for example by a debugger. The state may be half changed.
            self._on_crash(RuntimeError(f"Communication was interrupted by {error!r}."))
            raise
        finally:
            self._caller = None

    def _assign_inbox(self) -> None:
        """Ensures that a thread reads expected messages, and wakes a caller that is done."""
        if self._inbox is not None and not self._stopping:
            awaited = self._awaited
            self._inbox.set_wakes_engine(awaited is None and self._expects_messages())
            if awaited is not None and awaited():
                self._inbox.interrupt()

    def _wake(self) -> None:
        if not self._waking:
            self._waking = True
            try:
                self._wake_writer.send(b"\0")
            except OSError:  # The socket is full, which wakes the engine, or the engine has stopped.
                pass

    def _drain_wake_ups(self) -> None:
        try:
            self._wake_reader.recv(4096)
        except BlockingIOError:
            pass

    def _run(self) -> None:
        with self._lock:
            while not self._stopping:
                # Before looking at the calls: one appended from here on sends its own wake-up.
                self._waking = False
                self._run_calls()
                delay = self._guard(self._tick)
                self._delay = 0.0 if self._stopping else TICK_SECONDS if delay is None else delay
                self._assign_inbox()
                self._lock.release()
                try:
                    ready = self._poller.poll(round(1000 * self._delay))
                finally:
                    self._lock.acquire()
                for source, _ in ready:
                    self._guard(self._callbacks[source])
            self._guard(self._on_stop)
            self._finished = True
            self._run_calls()
        self._wake_reader.close()
        self._wake_writer.close()

    def _run_calls(self) -> None:
        while self._calls:
            try:
                function = self._calls.popleft()
            except IndexError:  # After the end, several threads may come here.
                return
            self._guard(function)

    def _guard(self, function: Callable[[], float | None]) -> float | None:
        """Calls `function`; an engine that died would leave every caller waiting for ever."""
        try:
            return function()
        except Exception as error:
            logging.exception("Internal error in the engine thread.")
            self._on_crash(error)
            return None
