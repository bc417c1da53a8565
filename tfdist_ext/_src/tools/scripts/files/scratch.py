"""A worker's private directory, and the state that it shares with its child processes there."""

from __future__ import annotations

import contextlib
import fcntl
import glob
import itertools
import json
import os
import posix
import socket
import tempfile
import threading
from collections.abc import Iterator
from typing import Any

from tfdist_ext._src.tools.scripts.files import paths

_JOURNAL, _LINKS = "journal", "links"
_READ_BYTES = 1 << 30


class Table(dict[str, Any]):
    """A dictionary of JSON values. Changes through `put`, `drop` and `reset` reach all processes of the worker."""

    def __init__(self, scratch: Scratch, name: str):
        super().__init__()
        self._scratch, self._name = scratch, name

    def put(self, key: str, value: Any) -> None:
        """Sets a value."""
        self._scratch.change(self._name, key, value)

    def drop(self, key: str) -> None:
        """Removes a key, if it exists."""
        if key in self:
            self._scratch.change(self._name, key)

    def reset(self) -> None:
        """Removes all keys."""
        if self:
            self._scratch.change(self._name)


class Scratch:
    """The directory and its tables. Once the worker has child processes, tables change through a journal.

    Args:
        root: In a spawned child, the directory of its worker. By default, a new one is created.
    """

    def __init__(self, root: str | None = None):
        self._is_shared, self._process = root is not None, None if root else os.getpid()
        if root is None:
            prefix = f"tfdist-ext-{socket.gethostname()[-20:]}-files-"
            _remove_abandoned(os.path.join(tempfile.gettempdir(), prefix))
            root = os.path.realpath(tempfile.mkdtemp(prefix=prefix))
            self._holder = os.open(root, os.O_RDONLY)
            with contextlib.suppress(OSError):
                fcntl.flock(self._holder, fcntl.LOCK_EX)
        self.root = root
        self._journal = os.open(f"{root}/{_JOURNAL}", os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        self._tables: dict[str, Table] = {}
        self._is_locked = False
        self._offset, self._numbers, self._lock = 0, itertools.count(), threading.RLock()

    @property
    def is_child(self) -> bool:
        """Whether this process is a child of the worker."""
        return os.getpid() != self._process

    def table(self, name: str) -> Table:
        """Returns the table of a name."""
        if name not in self._tables:
            self._tables[name] = Table(self, name)
        return self._tables[name]

    def new_name(self) -> str:
        """Returns a name that no process of the worker has used."""
        return f"{os.getpid()}-{next(self._numbers)}"

    def directory(self, name: str) -> str:
        """Returns a subdirectory, which is created if necessary."""
        if not os.path.isdir(path := f"{self.root}/{name}"):
            os.makedirs(path, exist_ok=True)
        return path

    def link(self, target: str, path: str) -> None:
        """Creates a link outside the directory, which lasts until `unlink_all`, or after a kill until the next job."""
        os.symlink(path, f"{self.directory(_LINKS)}/{self.new_name()}")
        with contextlib.suppress(OSError):
            os.symlink(target, path)

    def unlink_all(self) -> None:
        """Removes what `link` has created."""
        _unlink_all(self.root)

    def change(self, *change: Any) -> None:
        """Applies a change of a `Table`."""
        with self._lock:
            if self._is_shared:
                self._append([change])
                self.refresh()
            else:
                self._apply(*change)

    def share(self) -> None:
        """Starts the journal. Call it before a child process is created."""
        with self._lock:
            if not self._is_shared:
                tables = self._tables.items()
                self._offset = self._append([(name, *item) for name, one in tables for item in one.items()])
                self._is_shared = True

    def refresh(self) -> None:
        """Applies the changes of other processes."""
        if self._is_shared:
            with self._lock:
                size = min(posix.fstat(self._journal).st_size - self._offset, _READ_BYTES)
                for line in os.pread(self._journal, size, self._offset).split(b"\n")[:-1]:
                    self._apply(*json.loads(line))
                    self._offset += len(line) + 1

    def locked(self) -> contextlib.AbstractContextManager[object]:
        """Excludes the worker's other threads and processes."""
        return self._locked_journal() if self._is_shared else self._lock

    @contextlib.contextmanager
    def _locked_journal(self) -> Iterator[None]:
        with self._lock, contextlib.ExitStack() as stack:
            if not self._is_locked:
                self._is_locked = True
                stack.callback(setattr, self, "_is_locked", False)
                fcntl.lockf(self._journal, fcntl.LOCK_EX)
                stack.callback(fcntl.lockf, self._journal, fcntl.LOCK_UN)
                self.refresh()
            yield

    def forked(self) -> None:
        """Replaces the lock in a forked child, because another thread may have held it."""
        self._lock, self._is_locked = threading.RLock(), False

    def _append(self, changes: list[tuple[Any, ...]]) -> int:
        data = "".join(f"{json.dumps(change)}\n" for change in changes).encode()
        if os.write(self._journal, data) != len(data):
            raise OSError(f"{self.root} is full. Set TMPDIR to a directory with more space.")
        return len(data)

    def _apply(self, name: str, key: str | None = None, *value: Any) -> None:
        table = self.table(name)
        if key is None:
            table.clear()
        elif value:
            table[key] = value[0]
        else:
            table.pop(key, None)


def _unlink_all(root: str) -> None:
    for note in glob.glob(f"{glob.escape(root)}/{_LINKS}/*"):
        with contextlib.suppress(OSError):
            if paths.is_within(os.readlink(path := os.readlink(note)), root):
                os.unlink(path)
        os.unlink(note)


def _remove_abandoned(prefix: str) -> None:
    """Removes the directories of killed workers. A live worker locks its own before it creates the journal."""
    for journal in glob.glob(f"{glob.escape(prefix)}*/{_JOURNAL}"):
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            descriptor = os.open(root := os.path.dirname(journal), os.O_RDONLY | os.O_NOFOLLOW)
            stack.callback(os.close, descriptor)
            if posix.fstat(descriptor).st_uid == os.getuid():
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                _unlink_all(os.path.realpath(root))
                paths.discard(root)
