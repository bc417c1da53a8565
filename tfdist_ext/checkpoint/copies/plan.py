"""Decides which checkpoints move between the chief's disk and other disks, without TensorFlow or files."""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

# The size up to which state that only the chief has in one piece is sent after every save.
MAX_SENT_BYTES = 1 << 30


class Held(NamedTuple):
    """A checkpoint on one disk.

    Attributes:
        path: Relative to the directory of the run.
        date: Of its commit; the same on all disks.
        num_bytes: The size of its variables and of its other files, except for model files.
        bases: The paths of the checkpoints on which it builds.
        is_replicated: Whether every worker held all of its variables.
        is_intact: Whether its files match its manifest.
    """

    path: str
    date: float
    num_bytes: int = 0
    bases: Sequence[str] = ()
    is_replicated: bool = True
    is_intact: bool = True

    @property
    def folder(self) -> str:
        """The subdirectory of its model, or an empty string."""
        return posixpath.dirname(self.path)


class Disk(NamedTuple):
    """What one host has in the directory.

    Attributes:
        run: Identifies the run that has saved there; an empty string if none has.
        held: Its checkpoints.
        set_aside: The paths of the checkpoints that were set aside.
    """

    run: str = ""
    held: Sequence[Held] = ()
    set_aside: Sequence[str] = ()


class Start(NamedTuple):
    """What a job does when it starts.

    Attributes:
        run: The run that it continues, or an empty string.
        fetched: The checkpoints that the chief gets, in order, each with the worker that sends it.
        keeper: The worker that keeps the copy, or None.
        foreign: The workers whose disks have another run, which is neither read nor changed.
        is_ambiguous: Whether the chief has no checkpoints, and the other disks have different runs.
        is_lost: Whether the run has saved before, and no disk has a checkpoint.
    """

    run: str
    fetched: Sequence[tuple[int, str]]
    keeper: int | None
    foreign: Sequence[int]
    is_ambiguous: bool
    is_lost: bool


class Update(NamedTuple):
    """What brings the copy up to date.

    Attributes:
        sent: The checkpoints to send, in order.
        deleted: Those to delete afterwards.
        too_large: A checkpoint that is the newest of its model and is not copied, or an empty string.
    """

    sent: Sequence[str]
    deleted: Sequence[str]
    too_large: str


def plan_start(chief: Disk, others: Mapping[int, Disk]) -> Start:
    """Gives the chief the newest checkpoints of its run, given the disks of the other hosts by worker."""
    runs = {disk.run for disk in others.values() if disk.held}
    run = chief.run if chief.held or not runs else min(runs)
    foreign = [worker for worker, disk in others.items() if disk.held and disk.run != run]
    own = {worker: disk for worker, disk in others.items() if worker not in foreign}
    set_aside = {path for disk in (chief, *own.values()) for path in disk.set_aside}
    present = {one.path for one in chief.held if one.is_intact} | set_aside
    damaged = {one.path for one in chief.held} - present
    fetched: dict[str, tuple[float, int]] = {}
    for folder in {one.folder for disk in own.values() for one in disk.held}:
        usable = {
            worker: [
                one
                for one in disk.held
                if one.folder == folder and one.is_intact and one.path not in set_aside
            ]
            for worker, disk in own.items()
        }
        source = max(usable, key=lambda worker: _newest(usable[worker]))
        # A disk that is behind may still have checkpoints that have expired.
        is_ahead = _newest(usable[source]) > _newest([one for one in chief.held if one.folder == folder])
        for one in usable[source]:
            if one.path in damaged or (is_ahead and one.path not in present):
                fetched[one.path] = one.date, source
    return Start(
        run=run,
        fetched=[(fetched[path][1], path) for path in sorted(fetched, key=fetched.__getitem__)],
        keeper=max(own, key=lambda worker: _newest(own[worker].held), default=None),
        foreign=foreign,
        is_ambiguous=not chief.held and len(runs) > 1,
        is_lost=not chief.held and not chief.run and not runs and any(disk.run for disk in others.values()),
    )


def plan_update(chief: Disk, copied: Collection[str]) -> Update:
    """Makes the copy equal to the chief's directory, and never leaves a model without a checkpoint on the way.

    Older checkpoints go first, because a restart needs the final states of the calls before the newest one.
    """
    held, sent = set(copied), []
    newest: dict[str, Held] = {}
    for one in sorted((one for one in chief.held if one.is_intact), key=lambda one: one.date):
        newest[one.folder] = one
        is_affordable = one.is_replicated or one.num_bytes <= MAX_SENT_BYTES
        if one.path not in held and is_affordable and held.issuperset(one.bases):
            held.add(one.path)
            sent.append(one.path)
    current = {folder for folder, one in newest.items() if one.path in held}
    gone = set(copied) - {one.path for one in chief.held}
    expired = {path for path in gone if posixpath.dirname(path) in current or path in chief.set_aside}
    too_large = next((one.path for one in newest.values() if one.path not in held), "")
    return Update(sent, sorted(expired, reverse=True), too_large)


def _newest(held: Sequence[Held]) -> float:
    return max((one.date for one in held), default=float("-inf"))
