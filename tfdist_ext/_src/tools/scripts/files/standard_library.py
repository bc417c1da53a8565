"""The handlers of Python's functions on files. `pathlib`, NumPy, pandas and most other libraries build on them."""

from __future__ import annotations

import builtins
import email
import fcntl
import functools
import http.client
import os
import posix
import shutil
import stat
import tarfile
import tempfile
import urllib.request
import zipfile
from collections.abc import Callable, Iterator
from typing import Any

from tfdist_ext._src.tools.scripts.files import inodes, operations, paths
from tfdist_ext._src.tools.scripts.files.handlers import changes, fills, moves, queries
from tfdist_ext._src.tools.scripts.files.interception import Call, Handler
from tfdist_ext._src.tools.scripts.files.opening import Access, open_file
from tfdist_ext._src.tools.scripts.files.operations import Change
from tfdist_ext._src.tools.scripts.files.view import Place, Role, observing

_PATH = "0 path"


def handlers() -> list[tuple[Any, str, Handler]]:
    """Returns the argument of `interception.replace`."""
    table: list[tuple[Any, str, Handler]] = [
        (builtins, "open", _open),
        (os, "open", _open_descriptor),
        (os, "stat lstat", _stat),
        (os, "fstat", _stat_descriptor),
        (os, "access listxattr", queries(_PATH)),
        (os, "getxattr readlink", _text_query),
        (os, "listdir scandir", _list),
        (os, "chdir", _change_directory),
        (os, "mkdir", changes(_PATH, Change.DIRECTORY)),
        (os, "mkfifo mknod", changes(_PATH, Change.CREATE)),
        (os, "symlink", changes("1 dst", Change.CREATE, follows=False)),
        (os, "truncate", changes(_PATH, Change.RESIZE)),
        (os, "chmod chown lchown utime setxattr removexattr", changes(_PATH, Change.METADATA)),
        (os, "remove unlink rmdir", changes(_PATH, Change.REMOVE)),
        (os, "rename replace", moves()),
        (os, "link", moves(links=True)),
        (fcntl, "flock lockf", _lock),
        (shutil, "rmtree", changes(_PATH, Change.REMOVE)),
        (shutil, "copyfile copytree", fills("1 dst")),
        (tarfile.TarFile, "extractall", fills("1 path", ".")),
        (zipfile.ZipFile, "extractall", fills("1 path", ".")),
        (urllib.request, "urlretrieve", _retrieve),
        (tempfile, "mkdtemp", lambda call: _temporary(call, "2 dir")),
        (tempfile, "_mkstemp_inner", lambda call: _temporary(call, "0 dir")),
    ]
    return [(owner, name, handler) for owner, names, handler in table for name in names.split()]


def access_of(flags: int) -> Access:
    """Returns the access for the flags of `os.open`."""
    if flags & os.O_DIRECTORY or not flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC):
        return Access.READ
    if flags & (os.O_TRUNC | os.O_EXCL):
        return Access.CREATE if flags & os.O_RDWR else Access.WRITE
    return Access.APPEND if flags & os.O_WRONLY else Access.UPDATE


def _open(call: Call) -> Any:
    """Goes through `opener`, so that the file object keeps its name."""
    custom = call.get("7 opener")

    def opener(path: Any, flags: int) -> int:
        if custom is not None:
            with observing(True):
                return custom(path, flags)
        place = call.place("0 file")
        return open_file(call.view, place, access_of(flags), lambda one: os.open(one, flags, 0o666))

    return call.on("7 opener")(opener)


def _open_descriptor(call: Call) -> int:
    # Libraries for locks check that their file is still linked.
    access = access_of(call.get("1 flags", 0))
    place, run = call.place(_PATH), call.on(_PATH)
    if access is Access.READ and place.role is not Role.DIRECT:
        probe = Place(place.role, place.site, f"{place.key} type", place.path, place.present, place.owner)
        was_directory = operations.query(call.view, probe, os.path.isdir)
        if was_directory and not os.path.isdir(place.present):  # The first worker has removed it since.
            os.makedirs(mirror := call.view.overlay.mirror(place.path), exist_ok=True)
            place = Place(place.role, place.site, place.key, place.path, mirror, place.owner)
    return open_file(call.view, place, access, run, needs_name=True)


def _directory_of(descriptor: int) -> str | None:
    """Returns the path of an open directory, by which calls on it are recorded."""
    path = paths.of_descriptor(descriptor)
    return path if path and paths.is_real_directory(path) else None


def _stat_descriptor(call: Call) -> os.stat_result:
    (mode, inode, *rest), further = call.run().__reduce__()[1]
    if stat.S_ISDIR(mode) and (path := _directory_of(call.get("0 fd path"))):
        return _stat(Call(call.view, call.site, posix.stat, (path,), {}))
    inode = inodes.of_descriptor(call.view, call.get("0 fd path"), inode)
    return os.stat_result([mode, inode, *rest, *further.values()])


def _stat(call: Call) -> os.stat_result:
    if isinstance(call.get(_PATH), int):
        return _stat_descriptor(call)
    is_recorded = True

    def run(path: Any) -> list[Any]:
        nonlocal is_recorded
        is_recorded = False
        fields, further = call.on(_PATH)(path).__reduce__()[1]
        return [*fields, *further.values()]

    follows = call.kwargs.get("follow_symlinks", call.original.__name__ == "stat")
    place = call.place(_PATH, follows=follows, is_query=True)
    mode, inode, *rest = operations.query(call.view, place, run)
    if is_recorded:
        return os.stat_result([mode, inodes.recorded(place.path, inode, follows=follows), *rest])
    return os.stat_result([mode, inodes.current(call.view, place.path, inode), *rest])


def _text_query(call: Call) -> str | bytes:
    def run(path: Any) -> list[Any]:
        return [os.fsdecode(result := call.on(_PATH)(path)), isinstance(result, bytes)]

    text, is_bytes = operations.query(call.view, call.place(_PATH, follows=False, is_query=True), run)
    return os.fsencode(text) if is_bytes else text


def _list(call: Call) -> Any:
    given, is_scan = call.get(_PATH), call.original.__name__ == "scandir"
    if is_descriptor := isinstance(given, int):
        given = _directory_of(given) or given
    place = call.with_(_PATH, given := "." if given is None else given).place(_PATH, is_query=True)
    if not place.path:
        return call.run()
    is_recorded = True

    def inode_of(name: str, inode: int) -> int:
        path = os.path.join(place.path, name)
        with observing(False):
            if is_recorded:
                return inodes.recorded(path, inode, follows=False)
            return inodes.current(call.view, path, inode)

    def run(path: Any) -> list[Any]:
        nonlocal is_recorded
        is_recorded = False
        if not is_scan:
            return [[os.fsdecode(name)] for name in os.listdir(path)]
        with os.scandir(path) as found:
            return [[os.fsdecode(one.name), one.inode(), _type_of(one)] for one in found]

    convert: Any = os.fsencode if isinstance(os.fspath(given), bytes) else str
    entries = operations.listing(call.view, place, run)
    if is_scan:
        return _Scan(
            _Entry(given, convert(name), functools.partial(inode_of, name, inode), kind, is_descriptor)
            for name, inode, kind in entries
        )
    return [convert(name) for (name,) in entries]


def _type_of(entry: os.DirEntry[Any]) -> str:
    return "l" if entry.is_symlink() else "d" if entry.is_dir() else "f" if entry.is_file() else ""


class _Entry:
    """An `os.DirEntry`, which Python code cannot create."""

    def __init__(self, directory: Any, name: Any, inode: Callable[[], int], kind: str, is_relative: bool):
        self.name, self._path, self._inode, self._kind = name, os.path.join(directory, name), inode, kind
        self.path = name if is_relative else self._path
        self._statuses: dict[bool, os.stat_result] = {}

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return os.DirEntry

    def __fspath__(self) -> Any:
        return self.path

    def __repr__(self) -> str:
        return f"<DirEntry {self.name!r}>"

    def inode(self) -> int:
        return self._inode()

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return self._kind == "d" or (self._kind == "l" and follow_symlinks and os.path.isdir(self._path))

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return self._kind == "f" or (self._kind == "l" and follow_symlinks and os.path.isfile(self._path))

    def is_symlink(self) -> bool:
        return self._kind == "l"

    def is_junction(self) -> bool:
        return False

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        if follow_symlinks not in self._statuses:
            self._statuses[follow_symlinks] = os.stat(self._path, follow_symlinks=follow_symlinks)
        return self._statuses[follow_symlinks]


class _Scan(Iterator[_Entry]):
    """The result of `os.scandir`."""

    def __init__(self, entries: Iterator[_Entry]):
        self._entries = entries

    def __next__(self) -> _Entry:
        return next(self._entries)

    def __enter__(self) -> _Scan:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())


def _change_directory(call: Call) -> None:
    place = call.place(_PATH)
    if place.role is not Role.REPEATING:
        return operations.query(call.view, place, call.on(_PATH))
    operations.query(call.view, place, lambda path: os.close(os.open(path, os.O_DIRECTORY)))
    if not os.path.isdir(path := place.present):  # The first worker has removed it since.
        os.makedirs(path := call.view.overlay.mirror(place.path), exist_ok=True)
    call.view.has_left_real_directories |= path is not call.get(_PATH)
    return os.chdir(path)


def _lock(call: Call) -> Any:
    """The first worker holds a lock for the whole job."""
    file = call.args[0]
    path = paths.of_descriptor(file if isinstance(file, int) else file.fileno())
    return None if call.view.place(call.site, "", path).role is Role.REPEATING else call.run()


def _retrieve(call: Call) -> tuple[Any, http.client.HTTPMessage]:
    def run() -> list[str]:
        name, headers = call.run()
        return [os.fsdecode(name), str(headers)]

    name, headers = operations.whole(call.view, call.place("1 filename"), run)
    return call.get("1 filename") or name, email.message_from_string(headers, http.client.HTTPMessage)


def _temporary(call: Call, parameter: str) -> Any:
    """Keeps the temporary files of a repeating worker out of the user's directories."""
    given, usual = call.get(parameter), tempfile.gettempdir()
    place = call.view.place(call.site, "", usual if given is None else given or ".")
    is_usual_file = (
        given == usual and parameter == "0 dir"
    )  # Its finalizer may run after the worker has cleaned up.
    is_bytes = any(isinstance(one, bytes) for one in (*call.args, *call.kwargs.values()))
    if (place.role is Role.REPEATING or call.view.overlay.covers(place.path)) and not is_usual_file:
        directory = call.view.scratch.directory("tmp")
        call = call.with_(parameter, os.fsencode(directory) if is_bytes else directory)
    result = call.run()
    path = result[1] if isinstance(result, tuple) else result
    call.view.temporaries.put(os.path.realpath(os.fsdecode(path)), None)
    return result
