"""Describes the files of a snapshot, in the same way on the launcher's host and on the others."""

from __future__ import annotations

import enum
import hashlib
import json
import os
import pathlib
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from tfdist_ext._src.base import format_versions

CHUNK_BYTES = 1 << 20
# The prefix of this package's temporary files in the user's directory.
TEMPORARY = ".tfdist_ext-"
_NEVER = frozenset([".git", ".hg", ".svn", "__pycache__", ".ipynb_checkpoints"])
_MARKS_AN_ENVIRONMENT = frozenset(["pyvenv.cfg", "conda-meta"])
_FORMAT = 1


class Kind(enum.StrEnum):
    """What is at a path. `DATA` is a file that jobs share, and so cannot change."""

    FILE = "file"
    EXECUTABLE = "executable"
    DATA = "data"
    LINK = "link"
    DIRECTORY = "directory"


class Entry(NamedTuple):
    """One path of a snapshot. Its `content` is the digest of a file, or the target of a link."""

    kind: str
    content: str = ""
    size: int = 0

    @property
    def is_file(self) -> bool:
        """Whether it has bytes to send."""
        return self.kind not in (Kind.LINK, Kind.DIRECTORY)


def to_manifest(entries: Mapping[str, Entry]) -> bytes:
    """Encodes the entries of a snapshot, in which directories precede what they contain."""
    return json.dumps({format_versions.KEY: _FORMAT, "entries": entries}).encode()


def from_manifest(data: bytes) -> dict[str, Entry]:
    """Reverses `to_manifest`."""
    format_versions.check(document := json.loads(data), _FORMAT, "The snapshot")
    return {name: Entry(*fields) for name, fields in document["entries"].items()}


def digest(pieces: Iterable[bytes]) -> str:
    """Returns the name of a content."""
    state = hashlib.sha256()
    for piece in pieces:
        state.update(piece)
    return state.hexdigest()


def chunks(path: str | os.PathLike[str], size: int) -> Iterator[bytes]:
    """Yields the first `size` bytes of a file, so that a log may grow meanwhile."""
    with open(path, "rb", buffering=0) as file:
        while size and (chunk := file.read(min(CHUNK_BYTES, size))):
            size -= len(chunk)
            yield chunk


def stamp(status: os.stat_result) -> str:
    """Returns a text that changes when a job writes to a file."""
    return f"{status.st_size} {status.st_mtime_ns}"


def is_environment(path: str) -> bool:
    """Returns whether a path is a Python environment."""
    return any(os.path.exists(f"{path}/{name}") for name in _MARKS_AN_ENVIRONMENT)


def children(folder: str | os.PathLike[str], *, is_top: bool = False) -> list[os.DirEntry[str]]:
    """Lists a directory without version control, bytecode and our temporary files. An environment counts as empty."""
    with os.scandir(folder) as listing:
        found = sorted(listing, key=lambda one: one.name)
    if not is_top and any(one.name in _MARKS_AN_ENVIRONMENT for one in found):
        return []
    return [one for one in found if one.name not in _NEVER and not one.name.startswith(TEMPORARY)]


def parents(name: str) -> Iterator[str]:
    """Yields the directories above a relative path, the nearest first.

    Example:
        >>> list(parents("a/b/c"))
        ['a/b', 'a']
    """
    while name := name.rpartition("/")[0]:
        yield name


def is_inside(name: str) -> bool:
    """Returns whether a normalized path is below the directory to which it is relative."""
    path = pathlib.PurePath(name)
    return bool(path.parts) and not path.is_absolute() and ".." not in path.parts


def listed(names: Iterable[str], limit: int = 5) -> str:
    """Names the first few paths.

    Example:
        >>> listed("abc", 2)
        'a, b and 1 more'
    """
    names = list(names)
    return ", ".join(names[:limit]) + (f" and {len(names) - limit:,} more" if len(names) > limit else "")
