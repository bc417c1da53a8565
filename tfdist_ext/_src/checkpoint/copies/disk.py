"""Lists, receives and deletes the checkpoints of a run on this host's disk.

DIR/.run    identifies the run, so that the checkpoints of two runs with one directory name are never mixed
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import pathlib
import posixpath
import secrets
import socket
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from tfdist_ext._src.base import errors, operating_system
from tfdist_ext._src.checkpoint.copies.plan import Disk, Held, Update, date_of_copy, plan_update
from tfdist_ext._src.checkpoint.format import file_system, layout, owner_lock
from tfdist_ext._src.checkpoint.format.bundle_index import content_digest
from tfdist_ext._src.checkpoint.format.directory import CheckpointDirectory
from tfdist_ext._src.checkpoint.format.draft import Draft
from tfdist_ext._src.checkpoint.format.manifest import FILE_NAME, CheckpointRecord, FileRecord, Manifest
from tfdist_ext._src.checkpoint.tensors.snapshot import Snapshot
from tfdist_ext._src.checkpoint.workers.save_part import SHARED

RUN_FILE = ".run"
SEQUENCE = "sequence"
"""The key in `Manifest.cluster` of `Held.sequence`."""
_LOCAL = file_system.LocalFileSystem()


class RunDisk:
    """The directory of a run, with the subdirectories of a script's models. Paths are relative to it.

    Args:
        root: The directory.
        task: The name of this worker, for locks.
    """

    def __init__(self, root: str, task: str) -> None:
        self.root, self._task = root, task
        self._locked: set[str] = set()
        self._replicas: dict[str, list[FileRecord]] = {}

    def place(self, probe: str = "") -> list[Any]:
        """Returns the host's name, its boot ID, the directory, and whether the chief's file `probe` is visible."""
        is_visible = any(
            map(file_system.is_visible, [probe, os.path.join(self.root, os.path.basename(probe))])
        )
        return [socket.gethostname(), operating_system.boot_id(), self.root, is_visible]

    def describe(self, copied: Collection[str] = (), is_thorough: bool = True) -> Disk:
        """Lists and checks the checkpoints.

        Args:
            copied: Checkpoints to trust. Models that have exactly those are omitted.
            is_thorough: Whether to read their tensors.
        """
        held, set_aside = [], []
        changed = {posixpath.dirname(path) for path in set(self.paths()) ^ set(copied)}
        for folder, directory in self._directories():
            known: dict[str, str | None] = {}
            for record in directory.records() if folder in changed else ():
                is_copied = posixpath.join(folder, record.name) in copied
                is_intact = is_copied or directory.check(record, deep=is_thorough, known=known) is None
                held.append(_held(folder, record, is_intact=is_intact))
            set_aside += [
                posixpath.join(folder, name.replace(layout.SET_ASIDE, layout.COMMITTED, 1))
                for name in directory.names()
                if name.startswith(layout.SET_ASIDE)
            ]
        # A directory without the file is identified by its content, on which all hosts that share it agree.
        return Disk(self._read(RUN_FILE) or min((one.path for one in held), default=""), held, set_aside)

    def paths(self) -> list[str]:
        """Lists the checkpoints without reading them."""
        return [
            posixpath.join(folder, name)
            for folder, directory in self._directories()
            for name in directory.names()
            if (layout.parse_name(name) or ("",))[0] == layout.COMMITTED
        ]

    def mark(self, run: str) -> None:
        """Records the run."""
        self._write(RUN_FILE, run)

    def plan_update(self, run: str, copied: Collection[str]) -> tuple[str, Update]:
        """Records the run on the chief, and returns it with what a disk that has `copied` needs."""
        self.mark(run)
        return run, plan_update(self.describe(set(copied), is_thorough=False), copied)

    def offer(self, path: str) -> dict[str, Any]:
        """Describes a checkpoint for `needs` and `receive` on another host."""
        return {
            "manifest": pathlib.Path(self.root, path, FILE_NAME).read_text(),
            "variables": content_digest(os.path.join(self.root, path, SHARED)),
            "notes": list(map(self._read, _notes_of(path))),
        }

    def notes(self, path: str, run: str) -> dict[str, str]:
        """Returns the files without which a checkpoint cannot be matched to its run, seed and model."""
        return {RUN_FILE: run} | {name: self._read(name) for name in _notes_of(path)}

    def write_notes(self, notes: Mapping[str, str]) -> None:
        """Writes those of the files that another host has."""
        for name, text in notes.items():
            if text:
                self._write(name, text)

    def write_replica(self, path: str, variables: Snapshot) -> None:
        """Writes this worker's own variables for a checkpoint that the chief is writing at the same time."""
        with self._draft(path) as draft, draft.explained(variables.num_bytes):
            self._replicas[path] = draft.seal(variables.write(draft.path(SHARED)))

    def needs(self, path: str, offer: Mapping[str, Any]) -> dict[str, int]:
        """Begins the draft that receives a checkpoint, and returns the sizes of the files that it lacks."""
        draft = self._draft(path)
        if path not in self._replicas or content_digest(draft.path(SHARED)) != offer["variables"]:
            self._replicas.pop(path, None)
            draft.abandon()
            draft = self._draft(path)
        # Checkpoints share their model files, so a damaged one must get new ones.
        sizes, may_link = {}, not os.path.isdir(self.folder_of(path, is_draft=False))
        for file in Manifest.from_json(offer["manifest"]).files:
            is_written = path in self._replicas and file.name.startswith(f"{SHARED}.")
            if not is_written and not (
                may_link and file.name.startswith(layout.ATTACHED) and draft.link(file.name)
            ):
                sizes[file.name] = file.num_bytes
        return sizes

    def folder_of(self, path: str, *, is_draft: bool) -> str:
        """Returns the folder of a checkpoint, or of its draft."""
        folder, step, attempt = self._parsed(path)
        return os.path.join(
            folder, layout.folder_name(layout.DRAFT if is_draft else layout.COMMITTED, step, attempt)
        )

    def read(self, path: str, name: str, offset: int, size: int) -> bytes:
        """Returns a part of a checkpoint's file."""
        with open(os.path.join(self.folder_of(path, is_draft=False), os.path.basename(name)), "rb") as file:
            file.seek(offset)
            return file.read(size)

    def append(self, path: str, name: str, data: memoryview) -> None:
        """Extends a file of a draft."""
        with open(os.path.join(self.folder_of(path, is_draft=True), os.path.basename(name)), "ab") as file:
            file.write(data)

    def receive(self, path: str, offer: Mapping[str, Any]) -> None:
        """Commits a checkpoint whose files have arrived, after the files that identify its model and its seed."""
        manifest, own = Manifest.from_json(offer["manifest"]), self._replicas.pop(path, [])
        # The number of data files depends on the cores of a host.
        sent = [file for file in manifest.files if not (own and file.name.startswith(f"{SHARED}."))]
        with self._draft(path) as draft:
            if draft.seal(file.name for file in sent) != sent:
                raise errors.CheckpointError(f"{path} has changed while it was copied.", path=self.root)
            self.write_notes(dict(zip(_notes_of(path), offer["notes"], strict=True)))
            self.delete(path)  # A damaged one.
            owner_lock.confirm(os.path.dirname(draft.folder))
            others = [_held("", one) for one in self._locked_directory(path).records() if one.manifest]
            copy = Held(path, manifest.created_unix_seconds, sequence=manifest.cluster.get(SEQUENCE, 0))
            date = date_of_copy(copy, others)
            draft.commit(
                dataclasses.replace(manifest, files=(*sent, *own), created_unix_seconds=date), is_copy=True
            )

    def delete(self, *paths: str) -> None:
        """Deletes checkpoints, if they exist."""
        for path in paths:
            directory = self._locked_directory(path)
            for record in directory.records():
                if record.name == posixpath.basename(path):
                    directory.delete(record)

    def release(self) -> None:
        """Removes unfinished copies, and gives the locks back."""
        self._replicas.clear()
        while self._locked:
            directory = CheckpointDirectory(self._locked.pop())
            with contextlib.suppress(errors.CheckpointError):
                directory.sweep(older_than_seconds=-1.0)
            owner_lock.give_back(directory.path, id(self))

    def _directories(self) -> Iterator[tuple[str, CheckpointDirectory]]:
        root = CheckpointDirectory(self.root)
        for folder in ["", *layout.model_folders(root.names())]:
            yield folder, CheckpointDirectory(os.path.join(self.root, folder))

    def _parsed(self, path: str) -> tuple[str, int, str]:
        folder, name = posixpath.split(path)
        parts = layout.parse_name(name)
        if parts is None or layout.model_folders([folder]) != [folder] * bool(folder):
            raise errors.CheckpointError(f"{path!r} is not the path of a checkpoint.", path=self.root)
        return os.path.join(self.root, folder), parts[1], parts[2]

    def _locked_directory(self, path: str) -> CheckpointDirectory:
        directory = CheckpointDirectory(self._parsed(path)[0])
        if directory.path not in self._locked:
            owner_lock.hold(directory.path, self._task, self)
            self._locked.add(directory.path)
        return directory

    def _draft(self, path: str) -> Draft:
        return self._locked_directory(path).begin(*self._parsed(path)[1:])

    def _read(self, name: str) -> str:
        try:
            return pathlib.Path(self.root, name).read_text(errors="replace")
        except FileNotFoundError:
            return ""

    def _write(self, name: str, text: str) -> None:
        if self._read(name) != text:
            path = os.path.join(self.root, name)
            draft = os.path.join(os.path.dirname(path), f".{secrets.token_hex(8)}")
            file_system.make_folders(_LOCAL, os.path.dirname(path))
            _LOCAL.write(draft, text.encode())
            _LOCAL.fsync_file(draft)
            _LOCAL.replace(draft, path)


def next_sequence(records: Iterable[CheckpointRecord]) -> int:
    """Returns the `Held.sequence` of the checkpoint that follows those of a directory."""
    return 1 + max((_held("", record).sequence for record in records), default=0)


def _held(folder: str, record: CheckpointRecord, *, is_intact: bool = True) -> Held:
    manifest = record.manifest or Manifest(step=0, attempt="")
    return Held(
        path=posixpath.join(folder, record.name),
        date=manifest.created_unix_seconds,
        bases=[posixpath.join(folder, name) for name in record.bases],
        is_intact=is_intact,
        sequence=manifest.cluster.get(SEQUENCE, 0),
    )


def _notes_of(path: str) -> list[str]:
    return [layout.SEED_FILE, posixpath.join(posixpath.dirname(path), layout.IDENTITY_FILE)]
