"""Reaches the disks of a job: those of synchronous workers by collectives, and those of serving tasks by requests.

Tasks are numbered from the chief, which is 0. Arguments and results are JSON.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import json
import os
import pathlib
import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat, errors, operating_system
from tfdist_ext._src.base.contracts import ServingTasks
from tfdist_ext._src.checkpoint.copies.disk import RunDisk
from tfdist_ext._src.checkpoint.format import file_system
from tfdist_ext._src.checkpoint.workers import joining, relay
from tfdist_ext._src.checkpoint.workers.participants import Participants
from tfdist_ext._src.checkpoint.workers.save_part import text_of
from tfdist_ext._src.cluster import addresses
from tfdist_ext._src.cluster.servers import control, reachability
from tfdist_ext._src.cluster.specification import ClusterSpecification

# The suffix is the version of the protocol.
_TOKEN = "tfdist_ext_second_copy_1"
_TIMEOUT_SECONDS = 120.0
_CHUNK_BYTES = 16 << 20
_MAX_REQUESTS = 32


class Hosts(Protocol):
    """The disks of the tasks that may keep a copy. Failures raise `CheckpointError` in every process that calls."""

    def survey(self, sees_directory: Sequence[bool] | None) -> dict[int, str]:
        """Returns "host:directory" for the chief, and for one task of each other host that has another directory."""
        ...

    def on(self, task: int, method: Callable[..., Any], *arguments: Any) -> Any:
        """Returns the result of a method of a task's `RunDisk`."""
        ...

    def copy_files(self, path: str, sizes: Mapping[str, int], source: int, target: int) -> None:
        """Copies files of a checkpoint into its draft on another disk."""
        ...

    def release(self, task: int) -> None:
        """Calls `RunDisk.release` of a task, if that is still possible."""
        ...


class Workers:
    """Synchronous workers. Each takes part in every exchange, also if its disk fails."""

    def __init__(self, participants: Participants, disk: RunDisk) -> None:
        self._participants, self._disk = participants, disk
        self._problem: str | None = None

    def survey(self, sees_directory: Sequence[bool] | None) -> dict[int, str]:
        """See `Hosts`."""
        sees = sees_directory or joining.join(self._participants, self._disk.root).sees_directory
        if all(sees):
            return {}
        return _one_per_host(self._gather(self._disk.place(), "hosts"), sees)

    def on(self, task: int, method: Callable[..., Any], *arguments: Any) -> Any:
        """See `Hosts`. It also raises the first problem that `attempt` has met on any worker."""
        is_due = self._participants.index == task and self._problem is None
        result = self.attempt(lambda: json.dumps(method(self._disk, *arguments))) if is_due else None
        answers, self._problem = self._gather([result, self._problem], method.__name__), None
        if problem := next((problem for _, problem in answers if problem), None):
            raise errors.CheckpointError(problem, path=self._disk.root)
        return json.loads(answers[task][0])

    def copy_files(self, path: str, sizes: Mapping[str, int], source: int, target: int) -> None:
        """See `Hosts`."""
        folder = self._disk.folder_of(path, is_draft=self._participants.index == target)
        self.attempt(
            lambda: relay.copy_files(
                self._participants, sizes, folder, source=source, targets=[target], stream="copy"
            )
        )

    def release(self, task: int) -> None:
        """See `Hosts`."""
        if self._participants.index == task:
            self._disk.release()

    def attempt(self, action: Callable[[], Any]) -> Any:
        """Runs an action of this worker alone. All workers learn of its failure in the next exchange."""
        try:
            return action()
        except errors.CollectiveError:
            raise
        except Exception as error:
            self._problem = self._problem or text_of(error)
            return None

    def _gather(self, value: Any, name: str) -> list[Any]:
        return self._participants.gather(value, f"second copy: {name}", stream="copy")


class Servers:
    """The parameter servers and their workers, as the chief reaches them.

    A directory within the chief's working directory is at the same place within that of each task.
    """

    def __init__(self, tasks: ServingTasks, disk: RunDisk) -> None:
        self._addresses, self._disk = dict(enumerate(tasks.addresses, 1)), disk
        root = pathlib.Path(os.path.abspath(disk.root))
        is_within = root.is_relative_to(tasks.working_directory)
        self._root = str(root.relative_to(tasks.working_directory) if is_within else root)

    def survey(self, sees_directory: Sequence[bool] | None) -> dict[int, str]:
        """See `Hosts`. A task that does not answer counts as a host, so that its failure is reported."""
        if not operating_system.is_on_local_disk(self._disk.root):
            return {}
        probe = pathlib.Path(os.path.abspath(self._disk.root), f".probe-{secrets.token_hex(4)}")

        def place(task: int) -> list[Any]:
            try:
                return self.on(task, RunDisk.place, str(probe))
            except errors.CheckpointError:
                return [addresses.split_address(self._addresses[task])[0], "", self._root, False]

        try:
            probe.parent.mkdir(parents=True, exist_ok=True)
            probe.touch()
        except OSError as error:
            if not probe.parent.is_dir():
                raise file_system.explain(error, self._disk.root) from None
            return {}  # A program that only restores may not be allowed to write.
        try:
            with concurrent.futures.ThreadPoolExecutor(_MAX_REQUESTS) as pool:
                places = [self._disk.place(), *pool.map(place, self._addresses)]
        finally:
            probe.unlink()
        return _one_per_host(places, [found[3] for found in places])

    def on(self, task: int, method: Callable[..., Any], *arguments: Any) -> Any:
        """See `Hosts`."""
        return self._call(task, method, arguments)[0]

    def copy_files(self, path: str, sizes: Mapping[str, int], source: int, target: int) -> None:
        """See `Hosts`."""
        for name, size in sizes.items():
            for offset in range(0, size or 1, _CHUNK_BYTES):
                _, chunk = self._call(source, RunDisk.read, [path, name, offset, _CHUNK_BYTES])
                self._call(target, RunDisk.append, [path, name], chunk)

    def release(self, task: int) -> None:
        """See `Hosts`."""
        with contextlib.suppress(errors.CheckpointError):  # The lock ends with the task.
            self.on(task, RunDisk.release)

    def _call(
        self, task: int, method: Callable[..., Any], arguments: Sequence[Any], data: np.ndarray | None = None
    ) -> tuple[Any, np.ndarray]:
        data = np.zeros(0, np.uint8) if data is None else data
        if task == 0:
            answer = _run(self._disk, method.__name__, arguments, data)
        else:
            answer = self._request(
                self._addresses[task], json.dumps([self._root, method.__name__, arguments]), data
            )
        result, problem = json.loads(answer[0])
        if problem is not None:
            raise errors.CheckpointError(problem, path=self._disk.root)
        return result, answer[1]

    def _request(self, address: str, text: str, data: np.ndarray) -> Sequence[Any]:
        answer = None
        if reachability.answers(address):
            answer = control.request(address, _TOKEN, [text, data], [tf.string, tf.uint8], _TIMEOUT_SECONDS)
        if not answer:
            why = (
                "does not respond" if answer is None else "runs no `ParameterServerStrategy` of this release"
            )
            raise errors.CheckpointError(f"The task at {address} {why}.", path=self._disk.root)
        return answer


def serving_tasks(cluster: ClusterSpecification) -> ServingTasks | None:
    """Returns one task for each host other than the chief's, or None if there is none."""
    others: dict[str, str] = {}
    for task, address in sorted(cluster.members, key=lambda member: member[0].type != "ps"):
        if task.type in ("ps", "worker") and addresses.spans_hosts(
            [cluster.address or "localhost:1", address]
        ):
            others.setdefault(addresses.same_place(address)[0], address)
    return ServingTasks(list(others.values()), os.getcwd()) if others else None


def serve() -> None:
    """Lets the chief keep a copy on this host. Runs on parameter servers and their workers."""
    compat.register_python_function(_TOKEN, _answer)


def _answer(request: bytes, data: np.ndarray) -> Sequence[Any]:
    root, name, arguments = json.loads(request)
    return _run(_disk_at(root), name, arguments, data)


@functools.cache
def _disk_at(root: str) -> RunDisk:
    return RunDisk(os.path.abspath(root), "chief:0")


def _run(disk: RunDisk, name: str, arguments: Sequence[Any], data: np.ndarray) -> Sequence[Any]:
    """Returns the result and the problem of a method as JSON, and the bytes that it has read."""
    result, problem, read = None, None, b""
    try:
        if name == RunDisk.read.__name__:
            read = disk.read(*arguments)
        elif name == RunDisk.append.__name__:
            disk.append(arguments[0], arguments[1], data.data)
        else:
            result = _METHODS[name](disk, *arguments)
    except Exception as error:  # The chief raises it.
        problem = text_of(error)
    return json.dumps([result, problem]), np.frombuffer(read, np.uint8)


def _one_per_host(places: Sequence[Sequence[Any]], sees_directory: Sequence[bool]) -> dict[int, str]:
    machines = [place[:2] for place in places]
    tasks = [
        task for task in sorted(set(map(machines.index, machines))) if task == 0 or not sees_directory[task]
    ]
    return {task: f"{places[task][0]}:{places[task][2]}" for task in tasks}


_METHODS: dict[str, Callable[..., Any]] = {
    method.__name__: method
    for method in (
        RunDisk.place, RunDisk.describe, RunDisk.paths, RunDisk.plan_update, RunDisk.mark, RunDisk.offer,
        RunDisk.needs, RunDisk.receive, RunDisk.delete, RunDisk.release,
    )
}  # fmt: skip
