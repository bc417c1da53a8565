"""The launcher's connection to the agent of one host."""

from __future__ import annotations

import concurrent.futures
import itertools
import threading
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from tfdist_ext._src.tools.launch.ssh.channel import Channel, Message

# An agent that responds, but does not finish a call, is stuck on its disk.
CALL_SECONDS = 900.0


class HostError(Exception):
    """A host cannot take part in the job. The message has the cause and the fix, without the host's name."""


class UnreachableError(HostError):
    """There is no connection to a host."""


class Link(Protocol):
    """Carries bytes to an agent and back.

    Attributes:
        reader: The descriptor to read, which the user of the link closes.
        writer: The descriptor to write, which the user of the link closes.
    """

    reader: int
    writer: int

    def kill(self) -> None:
        """Ends the link by force."""

    def end(self, reason: str, has_answered: bool) -> HostError:
        """Releases the link after its channel has ended for a reason, and explains that."""


class Connection:
    """Calls the methods of an agent. Thread-safe.

    Args:
        link: Leads to the agent.
        on_message: Receives the messages that are not replies.
        on_end: Called once with this connection and the reason for its end.
        timeout_seconds: Returns how long the host may be silent at present.

    Attributes:
        error: Why the connection has ended, or None.
    """

    def __init__(
        self,
        link: Link,
        *,
        on_message: Callable[[Message, bytes], None] = lambda message, payload: None,
        on_end: Callable[[Connection, HostError], None] = lambda connection, error: None,
        timeout_seconds: Callable[[], float],
    ):
        self.error: HostError | None = None
        self._link, self._on_message, self._on_end = link, on_message, on_end
        self._numbers, self._lock, self._has_ended = itertools.count(), threading.Lock(), threading.Event()
        self._replies: dict[int, concurrent.futures.Future[Any]] = {}
        self._has_answered = False
        self._channel = Channel(
            link.reader,
            link.writer,
            on_message=self._receive,
            on_end=self._end,
            timeout_seconds=timeout_seconds,
        )
        self._channel.open()

    def tell(self, kind: str, data: bytes | None = None, **arguments: Any) -> None:
        """Calls a method of the agent without a reply. `data` becomes its argument of that name."""
        self._channel.send({"kind": kind, "arguments": arguments, "has_data": data is not None}, data or b"")

    def ask(self, kind: str, data: bytes | None = None, **arguments: Any) -> concurrent.futures.Future[Any]:
        """Like `tell`, with a reply. The future fails with `HostError` if the call does or the connection ends."""
        reply: concurrent.futures.Future[Any] = concurrent.futures.Future()
        with self._lock:
            if self.error is None:
                self._replies[number := next(self._numbers)] = reply
                message = {
                    "kind": kind,
                    "arguments": arguments,
                    "has_data": data is not None,
                    "number": number,
                }
                self._channel.send(message, data or b"")
            else:
                reply.set_exception(self.error)
        return reply

    def call(self, kind: str, seconds: float = CALL_SECONDS, /, **arguments: Any) -> Any:
        """Calls a method of the agent, and returns its result or raises `HostError`."""
        return result_of(self.ask(kind, **arguments), seconds)

    def close(self) -> None:
        """Makes the agent stop its tasks and exit."""
        self._channel.close()

    def wait(self, timeout_seconds: float) -> None:
        """Waits for the end of a closed connection, and then ends it by force."""
        if not self._has_ended.wait(timeout_seconds):
            self._link.kill()

    def _receive(self, message: Message, payload: bytes) -> None:
        self._has_answered = True
        if message["kind"] != "reply":
            self._on_message(message, payload)
            return
        with self._lock:
            reply = self._replies.pop(message["number"])
        if "error" in message:
            reply.set_exception(HostError(message["error"]))
        else:
            reply.set_result(message.get("value", payload))

    def _end(self, reason: str) -> None:
        self._channel.close()
        error = self._link.end(reason, self._has_answered)
        with self._lock:
            self.error, replies, self._replies = error, self._replies, {}
        for reply in replies.values():
            reply.set_exception(error)
        self._on_end(self, error)
        self._has_ended.set()


def program(module: str) -> str:
    """Returns the code that runs a module of this folder. A checkout in the working directory cannot hide it."""
    load = f"from tfdist_ext._src.tools.launch.ssh import {module}"
    return f"import sys; sys.path[:] = filter(None, sys.path); {load}; {module}.main()"


def result_of(reply: concurrent.futures.Future[Any], seconds: float = CALL_SECONDS) -> Any:
    """Waits for a result of `Connection.ask`, or raises `HostError`."""
    try:
        return reply.result(seconds)
    except TimeoutError:
        raise HostError(f"timed out after {seconds:.0f} s. Check its disks and its load") from None


def on_hosts(names: Iterable[str], function: Callable[[str], object]) -> dict[str, HostError]:
    """Calls a function for several hosts at once, and returns their problems. Ctrl-C interrupts the wait."""
    errors: dict[str, BaseException] = {}

    def call(name: str) -> None:
        try:
            function(name)
        except Exception as error:
            errors[name] = error

    threads = [threading.Thread(target=call, args=(name,), daemon=True) for name in names]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for error in errors.values():
        if not isinstance(error, HostError):
            raise error
    return {name: error for name, error in errors.items() if isinstance(error, HostError)}
