"""Operations on absolute paths and URLs."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import posix
import shutil
import stat
from collections.abc import Iterator

# The frequent calls go to `posix`, whose functions are not intercepted.


def is_url(path: str) -> bool:
    """Returns whether a path names remote storage."""
    return not path.startswith("/") and "://" in path


def is_within(path: str, directory: str) -> bool:
    """Returns whether a path is a directory or is below it."""
    return path == directory or path.startswith(directory.rstrip("/") + "/")


def lineage(path: str) -> Iterator[str]:
    """Yields a path and its parents, without the root.

    Example:
        >>> list(lineage("/a/b"))
        ['/a/b', '/a']
    """
    while path:
        yield path
        path = path.rpartition("/")[0]


def tree(path: str) -> Iterator[str]:
    """Yields an existing path and everything below it, parents first."""
    if os.path.lexists(path):
        yield path
    for parent, directories, files in os.walk(path):
        yield from (os.path.join(parent, name) for name in directories + files)


def stamp(path: str, *, of_file: bool = False) -> list[int] | None:
    """Returns the size, inode and modification time, or None if there is no such path, or no such regular file."""
    try:
        status = posix.stat(path)
    except (OSError, ValueError):
        return None
    if of_file and not stat.S_ISREG(status.st_mode):
        return None
    return [status.st_size, status.st_ino, status.st_mtime_ns]


def is_real_directory(path: str) -> bool:
    """Returns whether a path is a directory, and not a link to one."""
    try:
        return stat.S_ISDIR(posix.lstat(path).st_mode)
    except OSError:
        return False


def resolve(path: str) -> str:
    """Like `os.path.realpath` for an absolute path, but without a system call for each component."""
    try:
        descriptor = posix.open(path, os.O_PATH)
    except (OSError, AttributeError):
        parent, name = os.path.split(path)
        if name in ("", ".", "..") or os.path.islink(path):
            return os.path.realpath(path)
        return os.path.join(resolve(parent), name)
    found = of_descriptor(descriptor)
    os.close(descriptor)
    return found if found and not found.endswith(" (deleted)") else os.path.realpath(path)


def discard(path: str) -> None:
    """Removes a file or a tree, if it exists."""
    if is_real_directory(path):
        shutil.rmtree(path, ignore_errors=True)
    else:
        with contextlib.suppress(OSError):
            os.unlink(path)


def of_descriptor(descriptor: int) -> str | None:
    """Returns the path of an open file, or None if it is unknown."""
    try:
        path = posix.readlink(f"/proc/self/fd/{descriptor}")
    except OSError:
        return None
    return path if path.startswith("/") else None


def open_files() -> set[str]:
    """Returns the files that this process, or the one that has started it in a pool, has open or mapped."""
    found = set()
    for process in filter(None, ["self", (parent := multiprocessing.parent_process()) and parent.pid]):
        with contextlib.suppress(OSError):
            for name in os.listdir(f"/proc/{process}/fd"):
                try:
                    found.add(posix.readlink(f"/proc/{process}/fd/{name}"))
                except OSError:
                    continue
    return found


def is_open(path: str) -> bool:
    """See `open_files`."""
    return path in open_files()


def is_mapped(path: str) -> bool:
    """Returns whether a file is mapped into this process."""
    if not is_open(path):
        return False
    with open("/proc/self/maps", "rb") as maps:
        return os.fsencode(f" {path}\n") in maps.read()
