"""One host of a job: connects to it, prepares it, and connects again after it was lost."""

from __future__ import annotations

import concurrent.futures
import dataclasses
import math
import pathlib
import random
import re
import threading
import time
from collections.abc import Mapping
from typing import Any

from tfdist_ext.cluster import environment, outcome
from tfdist_ext.launch.ssh import checks
from tfdist_ext.launch.ssh.channel import Message
from tfdist_ext.launch.ssh.connection import Connection, HostError, UnreachableError
from tfdist_ext.launch.ssh.remote_task import LOST, RemoteTask
from tfdist_ext.launch.ssh.request import Request
from tfdist_ext.launch.supervision.children import Guard
from tfdist_ext.launch.supervision.output import say

_CONNECT_SECONDS = 30.0
# How long a host may be silent once one of its tasks is to be killed.
_KILL_SECONDS = 10.0
# An agent that responds, but does not finish a call, is stuck on its disk.
_CALL_SECONDS = 900.0
_RETRY_SECONDS = 2.0
# sshd drops connections when too many are being opened, as on a jump host.
_IS_BUSY = re.compile(r"exchange_identification|Connection (closed|reset) by")
_NUM_TRIES = 4


class RemoteHost:
    """A host and its tasks. Thread-safe.

    Args:
        name: The host, as ssh takes it.
        request: The job.
        guard: Kills ssh if the launcher is killed.
        num_workers: The number of tasks that train on it.

    Attributes:
        name: The host.
        facts: The latest results of `Agent.describe` and `Agent.enter`.
        has_copy: Whether it runs the tasks in a copy of the working directory.
        silence_seconds: How long either side waits for the other before it ends the tasks.
    """

    def __init__(self, name: str, request: Request, guard: Guard, num_workers: int):
        self.name, self._request, self._guard, self._num_workers = name, request, guard, num_workers
        self.facts: Message = {}
        self.has_copy = False
        # TCP doubles its delay between retransmissions, so an outage can silence a connection for twice its length.
        usual = environment.DEFAULT_PEER_TIMEOUT_BETWEEN_HOSTS_SECONDS
        self.silence_seconds = 2 * max(usual, environment.peer_timeout_seconds(usual, request.variables)) + 15
        self._connect_seconds = environment.start_timeout_seconds(_CONNECT_SECONDS, request.variables)
        self._connection: Connection | None = None
        self._tasks: dict[int, RemoteTask] = {}
        self._reconnecting = threading.Lock()
        self._has_answered = self._is_ready = self._is_closed = self._has_lost_records = False

    @property
    def is_connected(self) -> bool:
        """Whether the host is prepared, and its connection has not ended."""
        return self._is_ready and self._connection is not None and self._connection.error is None

    def connect(self, marker: str | None = None) -> None:
        """Starts the agent. `marker` is a file in the launcher's working directory; see `snapshot.marker`.

        Raises:
            HostError: The host is unreachable, or has no matching package.
        """
        is_first = not self.facts
        for num_tries in range(1, _NUM_TRIES + 1):
            try:
                self._open(marker)
                break
            except UnreachableError as error:
                if num_tries == _NUM_TRIES or not _IS_BUSY.search(str(error)):
                    raise
                time.sleep(random.SystemRandom().uniform(0, num_tries))
        checks.check_package(self.facts, self._request)
        if is_first:
            self.has_copy = self._request.copy is not None and not self.facts["sees_marker"]

    def prepare(self) -> None:
        """Updates the copy, if there is one, and checks the working directory.

        Raises:
            HostError: The host lacks the directory, the program or the script.
        """
        request = self._request
        self.facts |= self.call(
            "enter",
            directory=self._send_copy() if self.has_copy else request.directory,
            program=self.command[0],
            files=list(request.sources),
            checkpoints=request.checkpoints,
            variables=request.variables,
            threads=request.threads,
            tuned=request.tuned and dataclasses.asdict(request.tuned),
            num_workers=self._num_workers,
            watches_lone_training=not request.runs_script,
            has_report=request.report_dir is not None,
        )
        checks.check_directory(self.facts, request, self.has_copy)
        for warning in self.facts["warnings"]:
            say(f"{self.name}: {warning}")
        self._is_ready = True

    @property
    def command(self) -> list[str]:
        """What its tasks run."""
        first, *rest = self._request.command
        return [self.facts["python"] if self._request.runs_script else first, *rest]

    def ask(self, kind: str, **arguments: Any) -> concurrent.futures.Future[Any]:
        """See `Connection.ask`."""
        assert self._connection is not None
        return self._connection.ask(kind, **arguments)

    def call(self, kind: str, **arguments: Any) -> Any:
        """Calls a method of the agent, and returns its result or raises `HostError`."""
        try:
            return self.ask(kind, **arguments).result(_CALL_SECONDS)
        except TimeoutError:
            raise HostError(f"timed out after {_CALL_SECONDS:.0f} s. Check its disks and its load") from None

    def start(self, task: RemoteTask, /, **arguments: Any) -> None:
        """Starts a task without blocking; see `Agent.start`."""
        self._tasks[task.number] = task
        if self.is_connected:
            self._start(task, arguments)
        else:
            threading.Thread(target=self._reconnect_for, args=(task, arguments), daemon=True).start()

    def close(self) -> None:
        """Makes the agent kill its tasks and exit."""
        self._is_closed = True
        if self._connection is not None:
            self._connection.close()

    def wait(self, timeout_seconds: float) -> None:
        """Waits for the end of the agent."""
        if self._connection is not None:
            self._connection.wait(timeout_seconds if self._has_answered else 0)

    def _open(self, marker: str | None) -> None:
        self._has_answered = self._is_ready = False
        self._connection = Connection(
            self.name, self._request.python, self._guard, on_message=self._receive, on_end=self._ended,
            timeout_seconds=self._timeout_seconds,
        )  # fmt: skip
        if self._is_closed:
            self._connection.close()
        self.facts |= self.call(
            "describe", timeout_seconds=self.silence_seconds, marker=marker, replaces=self.facts.get("folder")
        )
        self._has_answered = True

    def _timeout_seconds(self) -> float:
        if not self._has_answered:
            return self._connect_seconds
        is_killing = any(task.is_killed and not task.has_exited for task in list(self._tasks.values()))
        return _KILL_SECONDS if is_killing else self.silence_seconds

    def _send_copy(self) -> str:
        copy, connection = self._request.copy, self._connection
        assert copy is not None and connection is not None
        try:
            plan = self.call("begin_copy", key=self._request.copy_key, entries=copy.entries)
            for name in plan["missing"]:
                is_first, previous = True, b""
                for chunk in copy.chunks(name):
                    if previous:
                        connection.tell(
                            "write_copy", previous, wait=True, name=name, is_first=is_first, is_last=False
                        )
                        is_first = False
                    previous = chunk
                connection.tell("write_copy", previous, wait=True, name=name, is_first=is_first, is_last=True)
            notes = self.call("finish_copy")
        except UnreachableError:
            raise
        except (HostError, OSError) as error:
            raise HostError(f"cannot copy the working directory: {error}") from None
        if count := len(plan["missing"]):
            size = sum(copy.entries[name]["size"] for name in plan["missing"])
            self.facts["copied"] = f"{count} file{'s' * (count > 1)} ({math.ceil(size / 1024):,} KiB)"
        for note in notes:
            say(f"{self.name} {note}")
        return str(plan["root"])

    def _start(self, task: RemoteTask, arguments: Mapping[str, Any]) -> None:
        assert self._connection is not None
        task.start(self._connection, command=self.command, **arguments)

    def _reconnect_for(self, task: RemoteTask, arguments: Mapping[str, Any]) -> None:
        """Waits for the host as long as the other tasks wait for this one."""
        seconds = environment.start_timeout_seconds(120.0, self._request.variables)
        deadline, error = time.monotonic() + seconds, None
        with self._reconnecting:
            if not self.is_connected and not task.has_exited:
                say(f"connecting to {self.name} again, for up to {seconds:g} s")
            while (
                not (self.is_connected or task.has_exited or self._is_closed) and time.monotonic() < deadline
            ):
                try:
                    self.connect()
                    self.prepare()
                except HostError as found:
                    error = found
                    if self._connection is not None:
                        self._connection.close()
                    time.sleep(_RETRY_SECONDS)
            if self.is_connected:
                self._start(task, arguments)
            elif not task.has_exited:
                if error is not None:
                    say(f"cannot use {self.name}: {error}")
                task.abandon(outcome.PEER_NEVER_STARTED)

    def _receive(self, message: Message, payload: bytes) -> None:
        if message["kind"] != "report":
            self._tasks[message["task"]].receive(message, payload)
            return
        name = pathlib.PurePath(message["name"])
        if self._request.report_dir is None or name.is_absolute() or ".." in name.parts:
            return
        try:
            (path := self._request.report_dir / name).parent.mkdir(parents=True, exist_ok=True)
            with path.open("ab") as file:
                file.write(payload)
        except OSError as error:
            if not self._has_lost_records:
                say(f"cannot write to {path}: {error.strerror}. The job continues; its report has gaps")
            self._has_lost_records = True

    def _ended(self, connection: Connection, error: HostError) -> None:
        tasks = [task for task in list(self._tasks.values()) if task.connection is connection]
        if any(not task.has_exited for task in tasks):
            say(
                f"lost the connection to {self.name}: {error}. If the host is still up, it kills its tasks within "
                f"{self.silence_seconds:g} s"
            )
        for task in tasks:
            task.abandon(LOST)
