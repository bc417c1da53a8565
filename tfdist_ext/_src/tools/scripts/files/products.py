"""Gives a repeating worker what a move or a command has put at a path whose name differs between workers."""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Callable
from typing import Any

from tfdist_ext._src.tools.scripts.files import paths

_MAX_COMPARED = 1000
Stamps = dict[str, list[int] | None]


def stamps(root: str, *, is_bounded: bool = False) -> Stamps | None:
    """Returns the stamp of everything in a tree, or None if it is too large to compare around each command."""
    files = list(itertools.islice(paths.tree(root), _MAX_COMPARED if is_bounded else None))
    return None if is_bounded and len(files) == _MAX_COMPARED else {file: paths.stamp(file) for file in files}


def describe(root: str, before: Stamps, keep: Callable[[str], Any]) -> list[list[Any]]:
    """Returns the changes of a tree as JSON, in which the result of `keep` stands for the content of a file."""
    after = stamps(root) or {}
    changes: list[list[Any]] = [[file, "removed", None] for file in before if file not in after]
    for file, stamp in after.items():
        if stamp != before.get(file) and (os.path.isdir(file) or os.path.isfile(file)):
            changes.append([file, "directory", None] if os.path.isdir(file) else [file, "file", keep(file)])
    return [[file.removeprefix(root), *rest] for file, *rest in changes]


def apply(root: str, changes: list[list[Any]], write: Callable[[Any, str], object]) -> None:
    """Makes the changes in a temporary tree. `write` stores a content at a path."""
    for name, kind, content in changes:
        if kind == "removed":
            paths.discard(root + name)
        elif not os.path.islink(root + name):  # It may lead to a real file.
            os.makedirs(root + name if kind == "directory" else os.path.dirname(root + name), exist_ok=True)
            if kind == "file":
                write(content, root + name)


def link(real: str, private: str) -> None:
    """Adds links to the files of a real tree to a private one. Intercepted writes do not pass through them."""
    for file in paths.tree(real):
        with contextlib.suppress(FileExistsError):
            if paths.is_real_directory(file):
                os.mkdir(private + file.removeprefix(real))
            else:
                os.symlink(file, private + file.removeprefix(real))
