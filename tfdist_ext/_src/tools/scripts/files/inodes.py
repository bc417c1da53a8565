"""Distinguishes a file that the first worker has removed from a private file that reuses its inode.

A repeating worker sees both at once. `os.path.samefile`, and so `shutil.move` and `shutil.copy`, would treat them as
one file. Both keep their numbers, which must still match those of kept versions and from other turns.
"""

from __future__ import annotations

import posix

from tfdist_ext._src.tools.scripts.files import paths
from tfdist_ext._src.tools.scripts.files.view import View


class _Inode(int):
    """An inode number that differs from all numbers of another subclass."""

    def __eq__(self, other: object) -> bool:
        return int(self) == other if not isinstance(other, _Inode) else self._identity() == other._identity()

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = int.__hash__

    def __reduce__(self) -> tuple[type[int], tuple[int]]:
        return int, (int(self),)

    def _identity(self) -> tuple[type, int]:
        return type(self), int(self)


class _Removed(_Inode):
    """The recorded inode of a path that no longer has it."""


class _Private(_Inode):
    """The inode of a file that belongs to this worker alone."""


def recorded(path: str, inode: int, *, follows: bool) -> int:
    """Returns `st_ino` for a status that another worker has recorded."""
    try:
        is_current = posix.stat(path, follow_symlinks=follows).st_ino == inode
    except OSError:
        is_current = False
    return inode if is_current else _Removed(inode)


def current(view: View, path: str, inode: int) -> int:
    """Returns `st_ino` for a status that this worker has read from the file system."""
    if not (view.disks.rank and path):
        return inode
    is_private = view.overlay.covers(path) or (view.temporaries and view.is_temporary(paths.resolve(path)))
    return _Private(inode) if is_private else inode


def of_descriptor(view: View, descriptor: int, inode: int) -> int:
    """Returns `st_ino` for an open file."""
    path = paths.of_descriptor(descriptor) if view.disks.rank else None
    is_private = path and (view.is_temporary(path) or view.is_temporary(path.removesuffix(" (deleted)")))
    return _Private(inode) if is_private else inode
