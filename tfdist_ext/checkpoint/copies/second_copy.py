"""Keeps the checkpoints of a run on two hosts, and gives a new chief the newest ones that any host has.

The chief reads and writes only its own directory. Every worker takes part in every exchange, also if its disk fails.
"""

from __future__ import annotations

import os
import posixpath
import secrets
import socket
from collections.abc import Callable
from typing import Any, TypeVar

from absl import logging

from tfdist_ext import errors, operating_system
from tfdist_ext.checkpoint.copies import plan
from tfdist_ext.checkpoint.copies.disk import RunDisk
from tfdist_ext.checkpoint.copies.plan import Disk, Held
from tfdist_ext.checkpoint.tensors.snapshot import Snapshot
from tfdist_ext.checkpoint.workers import joining, relay
from tfdist_ext.checkpoint.workers.participants import Participants
from tfdist_ext.checkpoint.workers.save_part import text_of
from tfdist_ext.cluster import resolve

_T = TypeVar("_T")
_REMEDY = "Pass a directory on a shared file system, or a URL such as s3://bucket/run."


class SecondCopy:
    """The copy of one directory. All methods run on every worker, one at a time.

    Args:
        participants: The workers.
        root: The directory of a manager, or the one that holds the models of a script.
    """

    def __init__(self, participants: Participants, root: str) -> None:
        self._participants, self._root = participants, root
        self._disk = RunDisk(root, participants.task_names[participants.index])
        self._hosts: list[str] = []
        self._roots: list[str] = []
        self._run, self._has_started, self._has_warned = "", False, False
        self._keeper: int | None = None
        self._why_none = ""
        self._problem: str | None = None

    @property
    def is_kept_here(self) -> bool:
        """Whether this worker keeps the copy."""
        return self._keeper == self._participants.index

    def start(self, sees_directory: list[bool] | None = None) -> None:
        """Brings the chief's directory and the copy up to date, once.

        Args:
            sees_directory: By worker, whether it sees the chief's directory, if that is known.

        Raises:
            CheckpointError: The chief cannot get the newest checkpoints, or it is unclear which those are.
        """
        if self._has_started or "://" in self._root or len(self._participants.task_names) == 1:
            return
        sees = sees_directory or joining.join(self._participants, self._root).sees_directory
        if not all(sees):
            machines = self._gather([socket.gethostname(), operating_system.boot_id()], "hosts")
            self._hosts = [name for name, _ in machines]
            firsts = [machines.index(one) for one in machines]
            if others := [worker for worker in sorted(set(firsts)) if not sees[worker]]:
                self._collect(others)
        self._has_started = True

    def write_replica(self, folder: str, name: str, variables: Snapshot) -> None:
        """Writes the keeper's own variables, so that they need not be sent. Only the keeper calls it."""
        path = os.path.relpath(os.path.join(folder, name), self._root)
        self._try(lambda: self._disk.write_replica(path, variables))

    def update(self) -> None:
        """Makes the copy follow the chief's directory. A failure is a warning, because the chief has the checkpoint."""
        if self._keeper is None:
            return self._warn(self._why_none)
        keeper, problem = self._keeper, None
        try:
            copied = self._on(keeper, self._disk.paths)
            update = plan.Update(*self._on(0, lambda: self._plan_update(copied)))
            self._on(keeper, lambda: self._disk.mark(self._run))
            for path in update.sent:
                self._transfer(path, 0, keeper)
            self._on(keeper, lambda: self._disk.delete(*update.deleted))
            if update.too_large:
                limit = plan.MAX_SENT_BYTES / 2**30
                problem = f"sharded or incremental checkpoints of more than {limit:g} GiB are not copied"
        except errors.CheckpointError as error:
            problem = f"the copy on {self._where(keeper)} failed: {str(error).removesuffix('.')}"
        finally:
            self._disk.release()
        self._warn(problem or "")

    def warn_if_alone(self) -> None:
        """Reports a job on several hosts whose checkpoints one process writes to its own disk."""
        if not self._has_warned and "://" not in self._root and operating_system.is_on_local_disk(self._root):
            addresses = [address for tasks in resolve().jobs.values() for address in tasks.values()]
            if len({address.rpartition(":")[0] for address in addresses}) > 1:
                self._warn("parameter servers and elastic workers keep no copy")
        self._has_warned = True

    def _collect(self, others: list[int]) -> None:
        is_listed = self._participants.index in (0, *others)
        own = self._try(self._disk.describe) if is_listed else None
        answers = self._gather([own and _plain(own), self._problem, self._root], "disks")
        self._roots, self._problem = [root for *_, root in answers], None
        if answers[0][1] is not None:
            raise errors.CheckpointError(answers[0][1], path=self._root)
        disks = {worker: _parsed(answers[worker][0]) for worker in (0, *others) if answers[worker][1] is None}
        chief = disks.pop(0)
        start = plan.plan_start(chief, disks)
        if start.is_ambiguous:
            places = ", ".join(self._where(worker) for worker, disk in disks.items() if disk.held)
            raise errors.CheckpointError(
                f"{self._where(0)} has no checkpoints, and the other hosts have those of different runs: {places}. "
                "Make a host of the run to continue the chief, or choose another directory.",
                path=self._root,
            )
        notes = [
            f"{self._where(one)} has another run, which is neither read nor changed." for one in start.foreign
        ]
        notes += [
            f"{self._where(one)} cannot be read: {answers[one][1]}" for one in others if one not in disks
        ]
        if start.is_lost:
            notes.append(
                f"An earlier run has saved to {self._root}, but none of these hosts has its checkpoints. Training "
                "starts from the beginning."
            )
        if start.fetched:
            worker, path = start.fetched[-1]
            notes.append(
                f"Taking {path} from {self._where(worker)}, because {self._hosts[0]} lacks it. To start a new run "
                "instead, choose another directory, or delete this one on all hosts."
            )
        for note in notes * (self._participants.index == 0):
            logging.warning("%s", note)
        self._run = self._gather(start.run or secrets.token_hex(8), "run")[0]
        self._fetch(start)
        self._keeper, self._why_none = start.keeper, "no other host can keep a copy there"
        if chief.held or start.fetched:
            self.update()

    def _fetch(self, start: plan.Start) -> None:
        try:
            if start.fetched:
                self._on(0, lambda: self._disk.mark(self._run))
            for worker, path in start.fetched:
                self._transfer(path, worker, 0)
        except errors.CheckpointError as error:
            raise errors.CheckpointError(
                f"The newest checkpoints could not be copied to {self._where(0)}: {error} Fix that, or make "
                f"{self._hosts[start.fetched[-1][0]]} the chief.",
                path=self._root,
            ) from None
        finally:
            self._disk.release()

    def _plan_update(self, copied: list[str]) -> list[Any]:
        self._disk.mark(self._run)
        return list(plan.plan_update(self._disk.describe(set(copied)), copied))

    def _transfer(self, path: str, source: int, target: int) -> None:
        offer = self._on(source, lambda: self._disk.offer(path))
        folder, sizes = self._on(target, lambda: self._disk.needs(path, offer))
        if self._participants.index == source:
            folder = posixpath.join(self._root, path)
        self._try(
            lambda: relay.copy_files(
                self._participants, sizes, folder, source=source, targets=[target], stream="copy"
            )
        )
        self._on(target, lambda: self._disk.receive(path, offer))

    def _on(self, worker: int, action: Callable[[], Any]) -> Any:
        """Returns the result of an action of one worker on all, or raises the first problem that any has had."""
        is_due = self._participants.index == worker and self._problem is None
        answers = self._gather([self._try(action) if is_due else None, self._problem], "step")
        self._problem = None
        if problem := next((problem for _, problem in answers if problem), None):
            raise errors.CheckpointError(problem, path=self._root)
        return answers[worker][0]

    def _try(self, action: Callable[[], _T]) -> _T | None:
        try:
            return action()
        except errors.CollectiveError:
            raise
        except Exception as error:  # All workers learn of it in the next exchange.
            self._problem = self._problem or text_of(error)
            return None

    def _gather(self, value: Any, name: str) -> list[Any]:
        return self._participants.gather(value, f"second copy: {name}", stream="copy")

    def _where(self, worker: int) -> str:
        return f"{self._hosts[worker]}:{self._roots[worker]}"

    def _warn(self, reason: str) -> None:
        if reason and not self._has_warned and self._participants.index == 0:
            self._has_warned = True
            logging.warning(
                "Only the disk of %s has the checkpoints in %s, because %s. If it is lost, so is the progress. %s",
                socket.gethostname(), self._root, reason, _REMEDY,
            )  # fmt: skip


def _plain(disk: Disk) -> list[Any]:
    return [disk.run, list(map(list, disk.held)), list(disk.set_aside)]


def _parsed(plain: list[Any]) -> Disk:
    return Disk(plain[0], [Held(*one) for one in plain[1]], plain[2])
