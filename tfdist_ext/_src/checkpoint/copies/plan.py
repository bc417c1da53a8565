"""Decides which checkpoints move between the chief's disk and other disks, without TensorFlow or files."""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

_TICK = 1e-4


class Held(NamedTuple):
    """A checkpoint on one disk.

    Attributes:
        path: Relative to the directory of the run.
        date: Of its commit, by the clock of the host that was the chief.
        bases: The paths of the checkpoints on which it builds.
        is_intact: Whether its files match its manifest.
        sequence: One more than that of the newest checkpoint at its commit; 0 if its release did not count.
    """

    path: str
    date: float
    bases: Sequence[str] = ()
    is_intact: bool = True
    sequence: int = 0

    @property
    def folder(self) -> str:
        """The subdirectory of its model, or an empty string."""
        return posixpath.dirname(self.path)

    @property
    def age(self) -> tuple[int, float]:
        """Orders the checkpoints of a model, also if the clocks of the hosts differ."""
        return self.sequence, self.date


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
        traces: The tasks whose disks show that a run has saved, if no disk has a checkpoint of it.
        damaged: By worker, the damaged checkpoints of the run on its disk.
        lost: Those of a model of which no disk has an intact checkpoint, each with its worker.
    """

    run: str
    fetched: Sequence[tuple[int, str]]
    keeper: int | None
    foreign: Sequence[int]
    is_ambiguous: bool
    traces: Sequence[int]
    damaged: Mapping[int, Sequence[str]]
    lost: Sequence[tuple[int, str]]


class Update(NamedTuple):
    """What brings the copy up to date.

    Attributes:
        sent: The checkpoints to send, in order.
        deleted: Those to delete afterwards.
    """

    sent: Sequence[str]
    deleted: Sequence[str]


def plan_start(chief: Disk, others: Mapping[int, Disk]) -> Start:
    """Gives the chief the newest intact checkpoints of its run, given the disks of the other hosts by worker."""
    holders = [disk for disk in others.values() if disk.held]
    first = chief if chief.held or chief.run or not holders else min(holders, key=lambda disk: disk.run)
    foreign = [worker for worker, disk in others.items() if disk.held and not _is_same_run(disk, first)]
    own = {worker: disk for worker, disk in others.items() if worker not in foreign}
    set_aside = {path for disk in (chief, *own.values()) for path in disk.set_aside}
    kept = {worker: [one for one in disk.held if one.path not in set_aside] for worker, disk in own.items()}
    fetched = _fetched(chief, kept, set_aside)
    damaged = {worker: [one.path for one in held if not one.is_intact] for worker, held in kept.items()}
    folders = {posixpath.dirname(path) for _, path in fetched} | {one.folder for one in chief.held}
    is_empty = not (chief.held or set_aside or any(kept.values()))
    return Start(
        run=first.run,
        fetched=fetched,
        keeper=max(own, key=lambda worker: _progress(own[worker].held), default=None),
        foreign=foreign,
        is_ambiguous=bool(foreign) and first is not chief,
        traces=[task for task, disk in {0: chief, **own}.items() if is_empty and disk.run],
        damaged={worker: paths for worker, paths in damaged.items() if paths},
        lost=[
            (n, path)
            for n, paths in damaged.items()
            for path in paths
            if posixpath.dirname(path) not in folders
        ],
    )


def _is_same_run(disk: Disk, other: Disk) -> bool:
    # The names of checkpoints are random, so they identify a run whose own name is damaged.
    return disk.run == other.run or not {one.path for one in disk.held}.isdisjoint(
        one.path for one in other.held
    )


def _fetched(
    chief: Disk, others: Mapping[int, Sequence[Held]], set_aside: Collection[str]
) -> list[tuple[int, str]]:
    intact = {worker: [one for one in held if one.is_intact] for worker, held in others.items()}
    present = [one for one in chief.held if one.is_intact]
    damaged = {one.path for one in chief.held if not one.is_intact and one.path not in set_aside}
    found: dict[str, tuple[tuple[int, float], int]] = {}
    for worker, held in intact.items():
        for folder in {one.folder for one in held}:
            # A disk that is behind may still have checkpoints that have expired.
            rivals = [_newest(of_disk, folder) for of_disk in intact.values()]
            is_ahead = max(rivals) == _newest(held, folder) > _newest(present, folder)
            for one in held:
                if one.path in damaged or (is_ahead and one.folder == folder):
                    found.setdefault(one.path, (one.age, worker))
    paths = sorted(found.keys() - {one.path for one in present}, key=lambda path: found[path][0][::-1])
    return [(found[path][1], path) for path in paths]


def date_of_copy(copy: Held, others: Sequence[Held]) -> float:
    """Returns a date that puts a checkpoint in sequence among the others of its model on a disk."""
    earlier = [one.date + _TICK for one in others if one.sequence < copy.sequence]
    later = [one.date - _TICK for one in others if one.sequence > copy.sequence]
    return min([max([copy.date, *earlier]), *later])


def plan_update(chief: Disk, copied: Collection[str]) -> Update:
    """Makes the copy equal to the chief's directory, and never leaves a model without a checkpoint on the way.

    Older checkpoints go first, because a restart needs the final states of the calls before the newest one.
    """
    held, sent = set(copied), []
    newest: dict[str, Held] = {}
    for one in sorted((one for one in chief.held if one.is_intact), key=lambda one: one.date):
        newest[one.folder] = one
        if one.path not in held and held.issuperset(one.bases):
            held.add(one.path)
            sent.append(one.path)
    current = {folder for folder, one in newest.items() if one.path in held}
    gone = set(copied) - {one.path for one in chief.held}
    expired = {path for path in gone if posixpath.dirname(path) in current or path in chief.set_aside}
    return Update(sent, sorted(expired, reverse=True))


def _newest(held: Sequence[Held], folder: str) -> tuple[int, float]:
    return max((one.age for one in held if one.folder == folder), default=(-1, 0.0))


def _progress(held: Sequence[Held]) -> float:
    return max((one.date for one in held), default=float("-inf"))
