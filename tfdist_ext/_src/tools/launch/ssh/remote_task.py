"""The launcher's side of a task on another host."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Callable
from typing import Any

from tfdist_ext._src.tools.launch.ssh.channel import Message
from tfdist_ext._src.tools.launch.ssh.connection import Connection
from tfdist_ext._src.tools.launch.supervision.children import Attachment
from tfdist_ext._src.tools.launch.supervision.output import LogFile, Printer
from tfdist_ext._src.tools.scripts import standard_input

# A task whose host is lost counts as killed by SIGKILL, which the agent sends if the host still runs.
LOST = -9


class RemoteTask:
    """One start of a task; see `RunningTask`, and `Child` for the arguments. Thread-safe.

    Attributes:
        number: Identifies it in messages.
        is_killed: Whether it was sent SIGKILL.
        has_exited: Whether its exit has been reported.
    """

    def __init__(
        self,
        number: int,
        name: str,
        *,
        printers: tuple[Printer, Printer],
        log_file: LogFile | None,
        attachment: Attachment | None,
        on_exit: Callable[[int], None],
    ):
        self.number, self._name, self._printers, self._log = number, name, printers, log_file
        self._attachment, self._on_exit = attachment, on_exit
        self._lock, self._is_drained = threading.RLock(), threading.Event()
        self.connection: Connection | None = None
        self.is_killed = self.has_exited = False
        self._input_position = 0

    def start(self, connection: Connection, **arguments: Any) -> None:
        """Calls `Agent.start`, unless the task was stopped while it waited for the connection."""
        with self._lock:
            if not self.has_exited:
                self.connection = connection
                connection.tell(
                    "start", number=self.number, has_log=self._log is not None,
                    attachment=self._attachment and _describe(self._attachment), **arguments,
                )  # fmt: skip
                if connection.error is not None:
                    self.abandon(LOST)

    def send_signal(self, signum: int) -> None:
        """See `RunningTask`."""
        with self._lock:
            self.is_killed |= signum == signal.SIGKILL
            if self.connection is None:
                self.abandon(-signum)
            elif not self.has_exited:
                self.connection.tell("signal", number=self.number, signum=signum)

    def join_output(self, timeout_seconds: float) -> None:
        """See `RunningTask`."""
        self._is_drained.wait(timeout_seconds)

    def abandon(self, code: int) -> None:
        """Ends a task of which no further message will arrive."""
        self._drain()
        self._exit(code)

    def receive(self, message: Message, payload: bytes) -> None:
        """Handles a message of `ForwardedTask`."""
        assert self.connection is not None
        match message:
            case {"kind": "lines", "descriptor": descriptor, "lines": lines}:
                self._printers[descriptor - 1].write(self._name, lines)
            case {"kind": "bytes", "descriptor": descriptor} if self._attachment is not None:
                if not self._attachment.take(descriptor, payload):
                    self.connection.tell("close_stream", number=self.number, descriptor=descriptor)
            case {"kind": "log"} if self._log is not None:
                self._log.write(payload)
            case {"kind": "input", "size": size}:
                threading.Thread(target=self._give_input, args=(size,), daemon=True).start()
            case {"kind": "exit", "code": code}:
                self._exit(code)
            case {"kind": "drained"}:
                self._drain()

    def _exit(self, code: int) -> None:
        with self._lock:
            if not self.has_exited:
                self.has_exited = True
                self._on_exit(code)

    def _drain(self) -> None:
        if self._log is not None:
            self._log.close()
        self._is_drained.set()

    def _give_input(self, size: int) -> None:
        assert self._attachment is not None and self.connection is not None
        source = 0 if self._attachment.reads_input else None
        try:
            data = standard_input.read(self._attachment.input_record, self._input_position, size, source)
        except (OSError, ValueError) as error:
            if not self.has_exited:  # An empty answer would look like the end of the input.
                self._printers[1].write(self._name, [f"OSError: cannot read standard input: {error}"])
                self.send_signal(signal.SIGKILL)
            return
        self._input_position += len(data)
        self.connection.tell("give_input", data, number=self.number)


def _describe(attachment: Attachment) -> Message:
    size = None
    for descriptor in attachment.terminals:
        with contextlib.suppress(OSError):
            size = os.get_terminal_size(descriptor)[::-1]
    return {"is_merged": attachment.is_merged, "terminals": list(attachment.terminals), "terminal_size": size}
