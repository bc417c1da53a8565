"""The agent's side of a task: forwards its output, its exit and its records to the launcher."""

from __future__ import annotations

import contextlib
import pathlib
import queue
import signal
import socket
import threading
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from tfdist_ext._src.tools.launch.forks.servers import ForkServers
from tfdist_ext._src.tools.launch.ssh.channel import Channel
from tfdist_ext._src.tools.launch.supervision.children import Attachment, Child, Guard

_CANNOT_START = 126
_DRAIN_SECONDS = 600.0
_KILL_SECONDS = 5.0
_CHUNK_BYTES = 1 << 20


class ReportFiles:
    """Sends what the tasks append to the files of a directory. Thread-safe."""

    def __init__(self, folder: pathlib.Path, channel: Channel):
        self._folder, self._channel, self._lock = folder, channel, threading.Lock()
        self._num_sent: dict[pathlib.Path, int] = {}

    def send(self) -> None:
        """Sends the bytes that are new since the last call."""
        with self._lock, contextlib.suppress(FileNotFoundError):
            for path in filter(pathlib.Path.is_file, self._folder.rglob("*")):
                with path.open("rb") as file:
                    file.seek(self._num_sent.get(path, 0))
                    while data := file.read(_CHUNK_BYTES):
                        self._channel.send(
                            {"kind": "report", "name": str(path.relative_to(self._folder))}, data
                        )
                    self._num_sent[path] = file.tell()


class ForwardedTask:
    """A `Child` whose printers, log and attachment are those of the launcher's `RemoteTask`.

    Args:
        number: Identifies this start of the task in messages.
        channel: The connection to the launcher.
        report: The records, which are sent before the exit.

    Attributes:
        closed_streams: The descriptors whose reader has left.
    """

    def __init__(self, number: int, channel: Channel, report: ReportFiles):
        self._number, self._channel, self._report = number, channel, report
        self._child: Child | None = None
        self._has_exited = threading.Event()
        self.closed_streams: set[int] = set()

    def start(
        self,
        name: str,
        variables: Mapping[str, str],
        guard: Guard,
        forks: ForkServers,
        cpus: Collection[int] | None,
        *,
        command: Sequence[str],
        has_log: bool,
        attachment: Mapping[str, Any] | None,
    ) -> None:
        """Starts the process. `attachment` has the fields of `Attachment` that describe the output."""
        codes: queue.SimpleQueue[int] = queue.SimpleQueue()
        self._input, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        attached = None if attachment is None else Attachment(self._take, theirs.fileno(), **attachment)
        printers = _Printer(self, 1), _Printer(self, 2)
        try:
            with theirs:
                self._child = Child(
                    name, command, variables, printers=printers, log_file=_Log(self) if has_log else None,
                    guard=guard, on_exit=codes.put, cpus=cpus, attachment=attached, forks=forks,
                )  # fmt: skip
        except OSError as error:
            self.send("lines", descriptor=2, lines=[f"cannot start {command[0]!r}: {error}"], wait=False)
            codes.put(_CANNOT_START)
        threading.Thread(target=self._forward_input_requests, daemon=True).start()
        threading.Thread(target=self._forward_exit, args=(codes,), daemon=True).start()

    def send(self, kind: str, payload: bytes = b"", *, wait: bool = True, **fields: Any) -> None:
        """Sends a message about this task. Waiting makes a slow reader slow the task down, as a pipe does."""
        self._channel.send({"kind": kind, "task": self._number, **fields}, payload, wait=wait)

    def send_signal(self, signum: int) -> None:
        """See `RunningTask`."""
        if self._child is not None:
            self._child.send_signal(signum)

    @property
    def has_exited(self) -> bool:
        """Whether the process has ended."""
        return self._has_exited.is_set()

    def kill(self) -> None:
        """Kills the task, and waits for its end."""
        self.send_signal(signal.SIGKILL)
        self._has_exited.wait(_KILL_SECONDS)

    def give_input(self, data: bytes) -> None:
        """Answers a request for standard input. Empty data marks its end."""
        with contextlib.suppress(OSError):
            self._input.send(data)

    def _take(self, descriptor: int, data: bytes) -> bool:
        self.send("bytes", data, descriptor=descriptor)
        return descriptor not in self.closed_streams

    def _forward_input_requests(self) -> None:
        with self._input, contextlib.suppress(OSError):
            while size := self._input.recv(32):
                self.send("input", size=int(size))

    def _forward_exit(self, codes: queue.SimpleQueue[int]) -> None:
        code = codes.get()
        self._has_exited.set()
        self._report.send()
        self.send("exit", code=code)
        if self._child is not None:
            self._child.join_output(_DRAIN_SECONDS)
        self.send("drained")


class _Printer:
    def __init__(self, task: ForwardedTask, descriptor: int):
        self._task, self._descriptor = task, descriptor

    def write(self, name: str, lines: list[str]) -> None:
        if lines:
            self._task.send("lines", descriptor=self._descriptor, lines=lines)


class _Log:
    def __init__(self, task: ForwardedTask):
        self._task = task

    def write(self, data: bytes) -> None:
        self._task.send("log", data)

    def close(self) -> None:
        pass
