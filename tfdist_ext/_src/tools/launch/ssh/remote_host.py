"""One host of a job: connects to it, prepares it, and connects again after it was lost."""

from __future__ import annotations

import concurrent.futures
import dataclasses
import os
import pathlib
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.tools.launch.environments import bootstrap
from tfdist_ext._src.tools.launch.project.progress import Progress
from tfdist_ext._src.tools.launch.ssh import checks, login, transfer
from tfdist_ext._src.tools.launch.ssh.channel import Message
from tfdist_ext._src.tools.launch.ssh.connection import Connection, HostError, Link
from tfdist_ext._src.tools.launch.ssh.remote_task import LOST, RemoteTask
from tfdist_ext._src.tools.launch.ssh.request import Request
from tfdist_ext._src.tools.launch.supervision.children import Guard
from tfdist_ext._src.tools.launch.supervision.output import say

# How long a host may be silent once one of its tasks is to be killed.
_KILL_SECONDS = 10.0
_RETRY_SECONDS = 2.0
# Installing packages takes up to three tools, and a run's directory may get a copy of large data.
_PREPARE_SECONDS = 4 * bootstrap.TIMEOUT_SECONDS


class RemoteHost:
    """A host and its tasks. Thread-safe.

    Args:
        name: The host, as ssh takes it.
        request: The job.
        guard: Kills ssh if the launcher is killed.
        num_workers: The number of tasks that train on it.
        on_stop: Called when the user has asked this host to stop the job.
        link: Connects a detached supervisor to the agent that awaits it. Without it, ssh starts one.

    Attributes:
        name: The host.
        facts: The latest results of `Agent.describe` and `Agent.enter`.
        notes: What `prepare` has to tell the user, with `{}` in place of the host.
        has_record: Whether the host has registered the job.
        silence_seconds: How long either side waits for the other before it ends the tasks.
    """

    def __init__(
        self,
        name: str,
        request: Request,
        guard: Guard,
        num_workers: int,
        on_stop: Callable[[], None],
        link: Callable[[], Link] | None = None,
    ):
        self.name, self._request, self._guard, self._num_workers = name, request, guard, num_workers
        self.facts: Message = {}
        self.notes: list[str] = []
        self.has_record = False
        self._on_stop, self._link = on_stop, link
        # TCP doubles its delay between retransmissions, so an outage can silence a connection for twice its length.
        usual = environment.DEFAULT_PEER_TIMEOUT_BETWEEN_HOSTS_SECONDS
        self.silence_seconds = 2 * max(usual, environment.peer_timeout_seconds(usual, request.variables)) + 15
        self._connect_seconds = environment.start_timeout_seconds(login.CONNECT_SECONDS, request.variables)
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
        if self._link is not None:
            self._greet(self._link(), None)
            return
        request, recipe = self._request, self._request.recipe
        pythons = [login.as_word(request.python or sys.executable)]
        if recipe is not None:  # An installation at this host's path serves a project without requirements.
            pythons = [recipe.python, *([] if recipe.files else pythons)]
        login.start_agent(
            self.name, pythons, self._guard, lambda link: self._greet(link, marker),
            recipe=None if recipe is None else lambda: recipe, variables=request.variables,
        )  # fmt: skip

    def prepare(self, progress: Progress) -> None:
        """Gives the host the job's snapshot and packages, if it has any, and checks the working directory.

        Raises:
            HostError: The host lacks the directory, the program, the script or a package.
        """
        request, self.notes = self._request, []
        if request.record is not None:
            self.call("open_job", record=vars(request.record), host=self.name)
            self.has_record = True
        self.facts |= self.call(
            "enter",
            directory=self._place_copy(progress) if request.copy else request.directory,
            program=self.command[0],
            files=list(request.sources),
            packages=request.packages,
            import_roots=request.import_roots,
            grace_seconds=request.grace_seconds,
            checkpoints=request.checkpoints,
            variables=request.variables,
            threads=request.threads,
            tuned=request.tuned and dataclasses.asdict(request.tuned),
            num_workers=self._num_workers,
            watches_lone_training=not request.runs_script,
            has_report=request.report_dir is not None,
        )
        checks.check_directory(self.facts, request)
        self.notes += [f"{{}}: {warning}" for warning in self.facts["warnings"]]
        self._is_ready = True

    @property
    def connection(self) -> Connection:
        """The latest connection."""
        assert self._connection is not None
        return self._connection

    @property
    def command(self) -> list[str]:
        """What its tasks run."""
        first, *rest = self._request.command
        return [self.facts["python"] if self._request.runs_script else first, *rest]

    def ask(self, kind: str, **arguments: Any) -> concurrent.futures.Future[Any]:
        """See `Connection.ask`."""
        return self.connection.ask(kind, **arguments)

    def call(self, kind: str, **arguments: Any) -> Any:
        """See `Connection.call`."""
        return self.connection.call(kind, **arguments)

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
        for task in list(self._tasks.values()):
            task.send_signal(signal.SIGKILL)
        if self._connection is not None:
            self._connection.close()

    def wait(self, timeout_seconds: float) -> None:
        """Waits for the end of the agent."""
        if self._connection is not None:
            self._connection.wait(timeout_seconds if self._has_answered else 0)

    def _greet(self, link: Link, marker: str | None) -> None:
        self._has_answered = self._is_ready = False
        self._connection = Connection(
            link, on_message=self._receive, on_end=self._ended, timeout_seconds=self._timeout_seconds
        )
        if self._is_closed:
            self._connection.close()
        replaces, sees_marker = self.facts.get("folder"), self.facts.get("sees_marker")
        self.facts |= self.call(
            "describe", timeout_seconds=self.silence_seconds, marker=marker, replaces=replaces
        )
        self.facts["sees_marker"] |= bool(sees_marker)  # The marker exists only at the start.
        self._has_answered = True
        try:
            checks.check_package(self.facts, self._request)
        except HostError:
            self._connection.close()
            raise

    def _timeout_seconds(self) -> float:
        if not self._has_answered:
            return self._connect_seconds
        is_killing = any(task.is_killed and not task.has_exited for task in list(self._tasks.values()))
        return _KILL_SECONDS if is_killing else self.silence_seconds

    def _place_copy(self, progress: Progress) -> str:
        request, copy = self._request, self._request.copy
        assert copy is not None and request.record is not None
        if sent := transfer.send(self.connection, copy, progress):
            self.notes.append(f"copied {sent} to {{}}")
        if self.facts["is_incomplete"] and request.recipe is not None:
            self.connection.call("install", _PREPARE_SECONDS, **request.recipe.arguments(request.variables))
            self.facts |= self.call("installation")
        checkpoints = request.record.checkpoints or ""
        is_relative = not os.path.isabs(checkpoints) and "://" not in checkpoints
        placed = self.connection.call(
            "check_out",
            _PREPARE_SECONDS,
            at_home=copy.results,
            origin=request.origin,
            is_project_given=request.is_project_given,
            links=copy.links,
            shared_root=str(copy.root) if self.facts["sees_marker"] and is_relative else None,
        )
        self.notes += [f"{{}}: {note}" for note in placed["notes"]]
        return str(placed["directory"])

    def _start(self, task: RemoteTask, arguments: Mapping[str, Any]) -> None:
        task.start(self.connection, command=self.command, **arguments)

    def _reconnect_for(self, task: RemoteTask, arguments: Mapping[str, Any]) -> None:
        """Waits for the host as long as the other tasks wait for this one."""
        if self._link is not None:
            say(
                f"cannot use {self.name}: a detached job cannot log in to a host again. To resume, start it again"
            )
            task.abandon(outcome.PEER_NEVER_STARTED)
            return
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
                    self.prepare(Progress(f"copying to {self.name}"))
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
        if message["kind"] == "stop":
            self._on_stop()
            return
        if message["kind"] == "note":
            say(f"{self.name}: {message['text']}")
            return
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
        if not self._is_closed and any(not task.has_exited for task in tasks):
            say(
                f"lost the connection to {self.name}: {error}. If the host is still up, it stops its tasks after "
                f"at most {self.silence_seconds:g} s"
            )
        for task in tasks:
            task.abandon(LOST)
