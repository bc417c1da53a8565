"""Keeps the checkpoints of a run on two hosts, and gives a new chief the newest ones that any host has.

The chief reads and writes only its own directory.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
from collections.abc import Mapping, Sequence

from absl import logging

from tfdist_ext._src.base import errors
from tfdist_ext._src.base.contracts import ServingTasks
from tfdist_ext._src.checkpoint.copies import hosts, plan
from tfdist_ext._src.checkpoint.copies.disk import RunDisk
from tfdist_ext._src.checkpoint.copies.plan import Disk, Held
from tfdist_ext._src.checkpoint.tensors.snapshot import Snapshot
from tfdist_ext._src.checkpoint.workers.participants import Participants

_REMEDY = "Pass a directory on a shared file system, or a URL such as s3://bucket/run."


class SecondCopy:
    """The copy of one directory. All methods run on every participant, one at a time.

    Args:
        participants: The processes that save.
        root: The directory of a manager, or the one that holds the models of a script.
        serving: The other tasks, under parameter servers.

    Attributes:
        is_possible: Whether the job has other tasks that could keep a copy of this directory.
    """

    def __init__(self, participants: Participants, root: str, serving: ServingTasks | None = None) -> None:
        self._index, self._root = participants.index, root
        self._disk = RunDisk(root, participants.task_names[participants.index])
        self._workers = hosts.Workers(participants, self._disk)
        self._hosts: hosts.Hosts = self._workers if serving is None else hosts.Servers(serving, self._disk)
        self.is_possible = "://" not in root and (serving is not None or len(participants.task_names) > 1)
        self._places: dict[int, str] = {}
        self._run, self._has_started, self._has_warned = "", False, False
        self._keeper: int | None = None
        self._damaged: Sequence[str] = ()  # On the keeper.
        self._unmarked: list[int] = []

    @property
    def is_kept_here(self) -> bool:
        """Whether this worker keeps the copy."""
        return self._keeper == self._index

    def start(self, sees_directory: Sequence[bool] | None = None) -> None:
        """Brings the chief's directory and the copy up to date, once.

        Args:
            sees_directory: By worker, whether it sees the chief's directory, if that is known.

        Raises:
            CheckpointError: The chief cannot get the newest checkpoints, or it is unclear which those are.
        """
        if self.is_possible and not self._has_started:
            self._places = self._hosts.survey(sees_directory)
            if len(self._places) > 1:
                self._collect()
        self._has_started = True

    def write_replica(self, folder: str, name: str, variables: Snapshot) -> None:
        """Writes the keeper's own variables, so that they need not be sent. Only the keeper calls it."""
        path = os.path.relpath(os.path.join(folder, name), self._root)
        self._workers.attempt(lambda: self._disk.write_replica(path, variables))

    def notes(self, folder: str) -> dict[str, str]:
        """Returns the files that identify the run and the model in `folder`, by path. Only the chief calls it."""
        if self._keeper is None:
            return {}
        return self._disk.notes(os.path.relpath(os.path.join(folder, "any"), self._root), self._run)

    def keep_notes(self, notes: Mapping[str, str]) -> None:
        """Writes the chief's `notes` on the keeper, which is about to save without it."""
        self._disk.write_notes(notes)

    def update(self) -> None:
        """Makes the copy follow the chief's directory. A failure is a warning, because the chief has the checkpoint."""
        keeper, on = self._keeper, self._hosts.on
        if keeper is None:
            return self.warn("no other host can keep a copy there") if len(self._places) > 1 else None
        try:
            copied = [path for path in on(keeper, RunDisk.paths) if path not in self._damaged]
            run, (sent, deleted) = on(0, RunDisk.plan_update, self._run, copied)
            on(keeper, RunDisk.mark, run)
            while self._unmarked:  # These hosts can then tell a lost run from a new one.
                with contextlib.suppress(errors.CheckpointError):
                    on(self._unmarked.pop(), RunDisk.mark, run)
            for path in sent:
                self._transfer(path, 0, keeper)
            self._damaged = ()
            on(keeper, RunDisk.delete, *deleted)
        except errors.CheckpointError as error:
            self.warn(f"the copy on {self._places[keeper]} failed: {str(error).removesuffix('.')}")
        finally:
            self._hosts.release(keeper)

    def _collect(self) -> None:
        places, notes, disks = self._places, [], {}
        for task, place in places.items():
            try:
                run, held, set_aside = self._hosts.on(task, RunDisk.describe)
                disks[task] = Disk(run, [Held(*one) for one in held], set_aside)
            except errors.CheckpointError as error:
                if task == 0:
                    raise
                notes.append(f"{place} cannot be read: {error}")
        chief = disks.pop(0)
        start = plan.plan_start(chief, disks)
        self._require_usable(start, disks)
        notes += [
            f"{places[task]} has another run, which is neither read nor changed." for task in start.foreign
        ]
        notes += [
            f"{places[task]} has damaged checkpoints, which are not used: {', '.join(paths)}."
            for task, paths in start.damaged.items()
        ]
        if start.fetched:
            task, path = start.fetched[-1]
            notes.append(
                f"Copying {path} from {places[task]}, because {self._host(0)} has no intact copy of it. To start "
                "a new run instead, choose another directory, or delete this one on all hosts."
            )
        for note in notes * (self._index == 0):
            logging.warning("%s", note)
        self._run = start.run or secrets.token_hex(8)  # Only the chief's is used.
        self._fetch(start)
        self._keeper = start.keeper
        self._damaged = start.damaged.get(start.keeper or 0, ())
        self._unmarked = [task for task in disks if task != start.keeper and task not in start.foreign]
        if chief.held or start.fetched:
            self.update()

    def _require_usable(self, start: plan.Start, disks: Mapping[int, Disk]) -> None:
        places = self._places
        new_run = "To start a new run, choose another directory, or delete this one on all hosts."
        if start.is_ambiguous:
            holders = ", ".join(places[task] for task, disk in disks.items() if disk.held)
            raise errors.CheckpointError(
                f"{places[0]} has no checkpoints, and the other hosts have those of different runs: {holders}. "
                "Run the chief on a host that has the run you want to resume, or choose another directory.",
                path=self._root,
            )
        if start.lost:
            damaged = ", ".join(f"{places[task]}/{path}" for task, path in start.lost)
            raise errors.CheckpointCorruptError(
                f"None of the checkpoints of this run is intact. {places[0]} has none, and these are damaged: "
                f"{damaged}. Put an intact one back. {new_run}",
                path=self._root,
            )
        if start.traces:
            others = "".join(f" {places[task]} has another run." for task in start.foreign)
            raise errors.CheckpointCorruptError(
                f"An earlier run has saved to this directory, as {', '.join(places[task] for task in start.traces)} "
                f"shows, but none of these hosts has its checkpoints.{others} Add a host that has them. {new_run}",
                path=self._root,
            )

    def _fetch(self, start: plan.Start) -> None:
        try:
            if start.fetched:
                self._hosts.on(0, RunDisk.mark, self._run)
            for task, path in start.fetched:
                self._transfer(path, task, 0)
        except errors.CheckpointError as error:
            raise errors.CheckpointError(
                f"The newest checkpoints could not be copied to {self._places[0]}: {error} Fix that, or make "
                f"{self._host(start.fetched[-1][0])} the chief.",
                path=self._root,
            ) from None
        finally:
            self._hosts.release(0)

    def _transfer(self, path: str, source: int, target: int) -> None:
        offer = self._hosts.on(source, RunDisk.offer, path)
        self._hosts.copy_files(path, self._hosts.on(target, RunDisk.needs, path, offer), source, target)
        self._hosts.on(target, RunDisk.receive, path, offer)

    def _host(self, task: int) -> str:
        return self._places[task].partition(":")[0]

    def warn(self, reason: str) -> None:
        """Reports once that only one disk has the checkpoints."""
        if not self._has_warned and self._index == 0:
            self._has_warned = True
            logging.warning(
                "Only the disk of %s has the checkpoints in %s, because %s. If that disk is lost, training "
                "cannot resume. %s",
                socket.gethostname(), self._root, reason, _REMEDY,
            )  # fmt: skip
