"""Keeps a host's private copy of the launcher's working directory up to date.

The job runs in the copy, so it also holds results. An index records what was sent. Only a file that still has that
content is replaced or deleted; any other is kept, or moved to a backup if the launcher's has changed too.
"""

from __future__ import annotations

import fcntl
import importlib.util
import json
import os
import pathlib
import shutil
import tempfile
import time
from collections.abc import Mapping

from tfdist_ext.cluster import environment
from tfdist_ext.launch.ssh import snapshot
from tfdist_ext.launch.ssh.snapshot import DIRECTORY, LINK, Entry

_LOCK_SECONDS = 600.0


class Update:
    """One update of a copy. It holds a lock, because hosts may share their home directory.

    Args:
        key: The name of the copy.
        entries: What the copy must contain; see `Snapshot`.

    Attributes:
        root: The copy.
        missing: The files that `write` must receive.
    """

    def __init__(self, key: str, entries: Mapping[str, Entry]):
        cache = pathlib.Path(environment.variable("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
        self.root = cache / "tfdist_ext" / "copies" / key
        self._own = self.root.with_name(f"{key}.state")
        self.root.parent.mkdir(parents=True, exist_ok=True)
        for folder in (self.root, self._own):
            folder.mkdir(mode=0o700, exist_ok=True)
        self._entries = entries
        self._backup: pathlib.Path | None = None
        self._kept: list[str] = []
        self._moved: list[str] = []
        self._error: OSError | None = None
        self.missing: list[str] = []
        self._lock = _locked(self._own / "lock")
        try:
            self._index: dict[str, str] = json.loads((self._own / "index.json").read_text())
        except (FileNotFoundError, ValueError):
            self._index = {}  # Then nothing is replaced without a backup.
        self._remove_deleted()
        for name, entry in entries.items():
            self._prepare(name, entry)

    def write(self, name: str, data: bytes, is_first: bool, is_last: bool) -> None:
        """Receives a piece of a missing file. `finish` raises any error."""
        partial, entry = self._own / "partial", self._entries[name]
        try:
            if self._error is None:
                with partial.open("wb" if is_first else "ab") as file:
                    file.write(data)
            if self._error is None and is_last:
                if snapshot.content_of(partial) != entry["content"]:
                    raise OSError(f"{name} has changed on the launcher's host since the job started")
                partial.chmod(0o700 if entry["is_executable"] else 0o600)
                partial.replace(self.root / name)
                # Python's cache would miss an edit that keeps the size, within a second of the last copy.
                if name.endswith(".py"):
                    pathlib.Path(importlib.util.cache_from_source(self.root / name)).unlink(missing_ok=True)
                self._index[name] = entry["content"]
        except OSError as error:
            self._error = error

    def finish(self) -> list[str]:
        """Releases the copy, and returns notes about files that were changed on this host."""
        try:
            (self._own / "partial").write_text(json.dumps(self._index))
            (self._own / "partial").replace(self._own / "index.json")
        finally:
            os.close(self._lock)
        if self._error is not None:
            raise self._error
        notes = [f"kept its own version of {_listed(self._kept)}"] if self._kept else []
        if self._moved:
            notes.append(f"moved its own version of {_listed(self._moved)} to {self._backup}")
        return notes

    def _remove_deleted(self) -> None:
        """Removes what the launcher no longer has. A directory goes as a whole, because half of it may be invalid."""
        deleted = {name: self._index[name] for name in self._index.keys() - self._entries.keys()}
        for name in sorted(deleted):
            path = self.root / name
            is_topmost = os.path.dirname(name) not in deleted
            # A link may have replaced its directory.
            is_inside = path.parent.resolve() == self.root.resolve() / os.path.dirname(name)
            if is_topmost and is_inside and os.path.lexists(path):
                if not self._is_as_sent(name):
                    self._move_aside(name)
                elif deleted[name] == DIRECTORY:
                    shutil.rmtree(path)
                else:
                    path.unlink()
        for name in deleted:
            del self._index[name]

    def _is_as_sent(self, name: str) -> bool:
        content = snapshot.content_of(self.root / name)
        inside = os.listdir(self.root / name) if content == DIRECTORY else []
        return content == self._index.get(name) and all(
            self._is_as_sent(os.path.join(name, one)) for one in inside if one != "__pycache__"
        )

    def _prepare(self, name: str, entry: Entry) -> None:
        path, wanted, sent = self.root / name, entry["content"], self._index.get(name)
        present = snapshot.content_of(path)
        if present == wanted:
            self._index[name] = wanted
            if "size" in entry:
                path.chmod(0o700 if entry["is_executable"] else 0o600)
            return
        if present is not None and wanted == sent != DIRECTORY:
            self._kept.append(name)
            return
        if present is not None and (present != sent or present == DIRECTORY):
            self._move_aside(name)
        elif "size" not in entry:
            path.unlink(missing_ok=True)
        if "size" in entry:
            self.missing.append(name)
            return
        if wanted == DIRECTORY:
            path.mkdir()
        else:
            path.symlink_to(wanted.removeprefix(LINK))
        self._index[name] = wanted

    def _move_aside(self, name: str) -> None:
        if self._backup is None:
            self._backup = pathlib.Path(
                tempfile.mkdtemp(prefix=time.strftime("backup-%Y%m%d-"), dir=self._own)
            )
        (self._backup / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).rename(self._backup / name)
        self._moved.append(name)


def _locked(path: pathlib.Path) -> int:
    descriptor, deadline = os.open(path, os.O_RDWR | os.O_CREAT, 0o600), time.monotonic() + _LOCK_SECONDS
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return descriptor
        except BlockingIOError:
            if time.monotonic() > deadline:
                os.close(descriptor)
                raise TimeoutError(f"another job has held {path} for {_LOCK_SECONDS:.0f} s") from None
            time.sleep(0.1)


def _listed(names: list[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
