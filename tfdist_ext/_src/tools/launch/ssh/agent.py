"""Runs a job's tasks on one host for the launcher, and stops them when the connection to it ends."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import importlib.machinery
import importlib.util
import os
import pathlib
import queue
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from typing import Any

from tfdist_ext._src.base import builds
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.checks import preflight
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.checks import machine
from tfdist_ext._src.tools.launch.environments import install
from tfdist_ext._src.tools.launch.forks.servers import ForkServers
from tfdist_ext._src.tools.launch.jobs import lone_training
from tfdist_ext._src.tools.launch.jobs.local_job import LocalJob
from tfdist_ext._src.tools.launch.jobs.plan import JobShape
from tfdist_ext._src.tools.launch.project import import_path, sources
from tfdist_ext._src.tools.launch.ssh import network, successors
from tfdist_ext._src.tools.launch.ssh.channel import PROTOCOL, Channel, Message
from tfdist_ext._src.tools.launch.ssh.forwarding import ForwardedTask, ReportFiles
from tfdist_ext._src.tools.launch.ssh.host_files import HostFiles
from tfdist_ext._src.tools.launch.supervision.children import Guard
from tfdist_ext._src.tools.launch.supervision.decisions import HANGUP_SECONDS
from tfdist_ext._src.tools.launch.supervision.task_files import TaskFiles
from tfdist_ext._src.tools.launch.tuning import host_gpus, settings_file
from tfdist_ext._src.tools.launch.tuning.host import this_host
from tfdist_ext._src.tools.launch.tuning.settings import Settings, set_by_user

_TICK_SECONDS = 0.5
_REPLACE_SECONDS = 10.0
_STOP_FILE = "stop"


class Agent:
    """Answers the launcher's calls in order. Each public method, except `serve`, is one of them; see also `HostFiles`.

    Args:
        reader: See `Channel`.
        writer: See `Channel`.
    """

    def __init__(self, reader: int, writer: int):
        self._host_files = HostFiles(lambda text: self._channel.send({"kind": "note", "text": text}))
        self._grace_seconds, self._has_successor = 0.0, False
        self._calls: queue.SimpleQueue[tuple[Message, bytes] | None] = queue.SimpleQueue()
        self._timeout_seconds = environment.PATIENCE_SECONDS
        self._channel = Channel(
            reader,
            writer,
            on_message=lambda message, payload: self._calls.put((message, payload)),
            on_end=lambda reason: self._end(),
            timeout_seconds=lambda: self._timeout_seconds,
        )
        self._folder = pathlib.Path(tempfile.mkdtemp(prefix="tfdist_ext-"))
        self._guard, self._forks = Guard(self._folder), ForkServers()
        self._report = ReportFiles(self._folder / "report", self._channel)
        self._tasks: dict[int, ForwardedTask] = {}
        self._files: dict[str, TaskFiles] = {}
        self._beacon: network.Beacon | None = None

    def serve(self) -> None:
        """Returns when the connection has ended, or another agent of the job has replaced this one."""
        methods: list[Callable[..., Any]] = [
            self.describe, self.installation, self.enter, self.resources, self.listen, self.probe, self.ports,
            self.start, self.signal, self.give_input, self.close_stream, self.modes, self.mark_finished,
            self.send_report, self.start_successor, self.start_supervisor, *self._host_files.calls(),
        ]  # fmt: skip
        by_name = {method.__name__: method for method in methods}
        for signum in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(signum, lambda *_: self._end())
        self._channel.open()
        try:
            while not (self._folder / _STOP_FILE).exists():
                try:
                    call = self._calls.get(timeout=_TICK_SECONDS)
                except queue.Empty:
                    self.send_report()
                    if (job := self._host_files.job) is not None and job.stop_request.exists():
                        self._channel.send({"kind": "stop"})
                    continue
                if call is None:
                    self._let_tasks_save()
                    return
                self._answer(by_name[call[0]["kind"]], *call)
        finally:
            for task in self._tasks.values():
                task.kill()
            self._forks.close()
            self._guard.close()
            shutil.rmtree(self._folder, ignore_errors=True)

    def _end(self) -> None:
        if (job := self._host_files.job) is not None and not self._has_successor:
            with contextlib.suppress(OSError):
                job.ending.touch()
        self._calls.put(None)

    def _let_tasks_save(self) -> None:
        for task in self._tasks.values():
            task.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + max(self._grace_seconds, HANGUP_SECONDS)
        while time.monotonic() < deadline and not (self._folder / _STOP_FILE).exists():
            if all(task.has_exited for task in self._tasks.values()):
                return
            time.sleep(0.05)

    def _answer(self, method: Callable[..., Any], message: Message, payload: bytes) -> None:
        reply, data = dict[str, Any](), b""
        try:
            value = method(**message["arguments"], **({"data": payload} if message.get("has_data") else {}))
            reply, data = ({}, value) if isinstance(value, bytes) else ({"value": value}, b"")
        except (OSError, ValueError) as error:
            if "number" not in message:
                raise
            is_full = isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)
            reply = {"error": str(error) + ". Free some space, as with `tfdist-ext jobs remove`" * is_full}
        if "number" in message:
            self._channel.send({"kind": "reply", "number": message["number"], **reply}, data)

    def describe(
        self, timeout_seconds: float, marker: str | None, replaces: str | None, **newer: Any
    ) -> Message:
        """Returns facts about this host, after stopping the agent whose folder is `replaces`."""
        self._timeout_seconds = timeout_seconds
        if replaces is not None:
            _stop_agent(pathlib.Path(replaces))
        return {
            "protocols": [PROTOCOL, preflight.PROTOCOL_VERSION],
            **self.installation(),
            "python": sys.executable,
            "folder": str(self._folder),
            "ssh_address": next(iter((environment.variable("SSH_CONNECTION") or "").split()[2:]), None),
            "sees_marker": marker is not None and os.path.exists(marker),
        }

    def installation(self) -> Message:
        """Returns the facts that `HostFiles.install` changes."""
        is_incomplete = install.is_incomplete()
        return {
            "versions": preflight.versions(),
            "has_tensorflow": not builds.is_missing(),
            "is_incomplete": is_incomplete,
            "interfaces": {} if is_incomplete else network.interfaces(),
        }

    def enter(
        self,
        directory: str,
        program: str,
        files: list[str],
        packages: list[str],
        import_roots: list[str],
        grace_seconds: float,
        checkpoints: str | None,
        variables: dict[str, str],
        threads: int | None,
        tuned: dict[str, Any] | None,
        num_workers: int,
        watches_lone_training: bool,
        has_report: bool,
    ) -> Message:
        """Prepares to start tasks in a directory, and returns what it has of the `program`, `files` and `packages`."""
        directory = os.path.abspath(os.path.expanduser(directory))
        if not os.path.isdir(directory):
            return {"directory": None}
        os.chdir(directory)
        inherited = {**environment.inherited(), "PWD": directory, **variables}
        # ssh does not activate a virtual environment.
        inherited["PATH"] = os.pathsep.join(
            [os.path.dirname(sys.executable), inherited.get("PATH", os.defpath)]
        )
        roots = [*import_roots, *self._host_files.installed_roots()]
        path = import_path.of_tasks(roots, inherited.get("PYTHONPATH", ""))
        if roots:
            inherited["PYTHONPATH"] = os.pathsep.join(path)
        if watches_lone_training:
            inherited |= lone_training.variables(inherited)
        if has_report:
            inherited[environment.REPORT] = str(self._folder / "report")
        settings, warnings = None, list[str]()
        if tuned is not None and num_workers:
            loaded = settings_file.Tuned(**{**tuned, "settings": Settings(**tuned["settings"])})
            settings, warnings = loaded.on_this_host(num_workers)
        self._inherited, self._grace_seconds = inherited, grace_seconds
        self._job = LocalJob(inherited, "", num_threads=threads, settings=settings)
        return {
            "directory": directory,
            "has_program": shutil.which(program, path=inherited["PATH"]) is not None,
            "files": {name: sources.digest(name) for name in files},
            "missing_packages": [name for name in packages if not _can_import(name, path)],
            "has_checkpoints": checkpoints is not None and os.path.isdir(checkpoints),
            "warnings": warnings,
        }

    def resources(self) -> Message:
        """Returns what `tune` needs to know about this host, after `enter`."""
        return {
            "host": dataclasses.asdict(this_host()),
            "processor": machine.processor(),
            "gpus": host_gpus.names(is_expected=False),
            "set_by_user": sorted(set_by_user(self._inherited)),
        }

    def listen(self, address: str | None) -> network.Target | None:
        """Moves this host's beacon to an address, or closes it."""
        if self._beacon is not None:
            self._beacon.close()
        self._beacon = None if address is None else network.Beacon(address)
        return self._beacon.target if self._beacon else None

    def probe(self, targets: Mapping[str, network.Target]) -> dict[str, str]:
        """See `network.probe`."""
        return network.probe(targets)

    def ports(self, count: int) -> list[int]:
        """Returns free ports."""
        reserved = ReservedPorts(count)
        reserved.release()
        return reserved.ports

    def start(
        self,
        number: int,
        task: tuple[str, int],
        shape: dict[str, Any],
        neighbors: list[tuple[str, int]],
        variables: dict[str, str],
        elastic_seconds: float | None,
        **options: Any,
    ) -> None:
        """Starts a task, which shares this host with its `neighbors`; see `ForwardedTask` for the `options`."""
        own = Task(*task)
        variables = self._job.divide(JobShape(**shape), [Task(*one) for one in neighbors])[own] | variables
        if elastic_seconds is not None:  # The job's age, because the clocks of hosts differ.
            self._files[str(own)] = TaskFiles(self._folder / str(number), time.time() - elastic_seconds)
            variables |= self._files[str(own)].variables()
        self._tasks[number] = ForwardedTask(number, self._channel, self._report)
        self._tasks[number].start(
            str(own), variables, self._guard, self._forks, self._job.cpus_of(own), **options
        )

    def signal(self, number: int, signum: int) -> None:
        """Sends a signal to a task."""
        self._tasks[number].send_signal(signum)

    def give_input(self, data: bytes, number: int) -> None:
        """Answers a task that has asked for standard input."""
        self._tasks[number].give_input(data)

    def close_stream(self, number: int, descriptor: int) -> None:
        """Closes an output stream of a task, whose reader has left."""
        self._tasks[number].closed_streams.add(descriptor)

    def modes(self) -> dict[str, str | None]:
        """Returns what each elastic worker has announced."""
        return {name: files.mode() for name, files in self._files.items()}

    def mark_finished(self) -> None:
        """See `TaskFiles`."""
        for files in self._files.values():
            files.mark_finished()

    def send_report(self) -> None:
        """Sends the new part of the run's records."""
        self._report.send()

    def start_successor(self, address: str, secret: str) -> int:
        """See `successors.start_agent`."""
        self._has_successor = True
        return successors.start_agent(address, secret)

    def start_supervisor(self, data: bytes) -> None:
        """See `successors.start_supervisor`."""
        assert self._host_files.job is not None
        successors.start_supervisor(self._host_files.job, data)


def _can_import(name: str, path: list[str]) -> bool:
    return bool(importlib.machinery.PathFinder.find_spec(name, path) or importlib.util.find_spec(name))


def _stop_agent(folder: pathlib.Path) -> None:
    """Stops an agent that may not have noticed the loss of its connection, so that no task runs twice."""
    with contextlib.suppress(FileNotFoundError):
        (folder / _STOP_FILE).touch()
    deadline = time.monotonic() + _REPLACE_SECONDS
    while folder.exists() and time.monotonic() < deadline:
        time.sleep(0.1)


def main() -> None:
    """Serves the launcher on standard input and output, or a detached supervisor; see `successors.py`."""
    if sys.argv[1:]:
        if (link := successors.await_supervisor(int(sys.argv[1]))) is not None:
            Agent(link.reader, link.writer).serve()
        return
    # Nothing but the channel may use standard input and output.
    reader, writer = os.dup(0), os.dup(1)
    with open(os.devnull, "r+b") as nowhere:
        os.dup2(nowhere.fileno(), 0)
        os.dup2(nowhere.fileno(), 1)
    Agent(reader, writer).serve()
