"""Holds the contents of all snapshots on a host, each once and read-only."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import pathlib
import shutil
import tempfile
import time
from collections.abc import Collection, Iterable, Mapping
from typing import IO

from tfdist_ext._src.tools.launch.project import entries, state
from tfdist_ext._src.tools.launch.project.entries import Entry, Kind

# A start reads the manifest of its own job and that of the previous one several times.
_parsed = functools.lru_cache(maxsize=2)(entries.from_manifest)


class Store:
    """The store of this host."""

    def __init__(self) -> None:
        self._folder = str(state.path("files"))
        self._partial: IO[bytes] | None = None
        self._received = hashlib.sha256()

    def entries(self, snapshot: str) -> Mapping[str, Entry]:
        """Returns the entries of a snapshot."""
        return _parsed(pathlib.Path(self._path(snapshot)).read_bytes())

    def missing(self, snapshot: str) -> list[str]:
        """Returns the digests that a snapshot lacks; only its own while its manifest is missing."""
        try:
            files = {entry.content: entry.size for entry in self.entries(snapshot).values() if entry.is_file}
        except (FileNotFoundError, ValueError):
            return [snapshot]
        return [digest for digest, size in files.items() if self._size(digest) != size]

    def receive(self, digest: str, data: bytes, is_last: bool, scratch: pathlib.Path) -> bool:
        """Takes the next piece of a content. Returns False if it is complete, but does not have that digest."""
        if self._partial is None:
            self._partial = tempfile.NamedTemporaryFile(dir=scratch, delete=False)  # noqa: SIM115
            self._received = hashlib.sha256()
        self._partial.write(data)
        self._received.update(data)
        if not is_last:
            return True
        partial, self._partial = self._partial, None
        partial.close()
        if self._received.hexdigest() != digest:
            os.unlink(partial.name)
            return False
        os.chmod(partial.name, 0o400)
        os.makedirs(os.path.dirname(self._path(digest)), exist_ok=True)
        os.replace(partial.name, self._path(digest))
        return True

    def place(self, entry: Entry, path: str) -> None:
        """Creates an entry at a free path. A job can write to a file without changing the store."""
        if entry.kind == Kind.DIRECTORY:
            os.mkdir(path)
        elif entry.kind == Kind.LINK:
            os.symlink(entry.content, path)
        elif not (entry.kind == Kind.DATA and self._link(entry.content, path)):
            shutil.copyfile(self._path(entry.content), path)
            os.chmod(path, 0o700 if entry.kind == Kind.EXECUTABLE else 0o600)
            # So that a write in the same second changes the time.
            os.utime(path, (time.time(), time.time() - 2))

    def unpack(self, found: Mapping[str, Entry], folder: str) -> None:
        """Fills an empty directory."""
        for name, entry in found.items():
            self.place(entry, f"{folder}/{name}")

    def release(self, snapshots: Iterable[str], in_use: Collection[str]) -> None:
        """Deletes the contents of some snapshots, except those of the snapshots in use."""
        if unused := self._contents(set(snapshots) - set(in_use)):
            for digest in unused - self._contents(in_use):
                pathlib.Path(self._path(digest)).unlink(missing_ok=True)

    def _contents(self, snapshots: Collection[str]) -> set[str]:
        found = set(snapshots)
        for snapshot in snapshots:
            with contextlib.suppress(FileNotFoundError):  # It is still being sent.
                found.update(entry.content for entry in self.entries(snapshot).values() if entry.is_file)
        return found

    def _link(self, digest: str, path: str) -> bool:
        """Shares a content, unless this is root, who can write to read-only files, or it has too many links."""
        with contextlib.suppress(OSError):
            if os.geteuid():
                os.link(self._path(digest), path)
                return True
        return False

    def _size(self, digest: str) -> int | None:
        try:
            return os.stat(self._path(digest)).st_size
        except FileNotFoundError:
            return None

    def _path(self, digest: str) -> str:
        return f"{self._folder}/{digest[:2]}/{digest[2:]}"
