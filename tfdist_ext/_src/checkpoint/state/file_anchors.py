"""Describes the path of a model file relative to a path that the program holds.

A restarted script may use other directories, and a checkpoint must not decide by itself which files are overwritten.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence

_FIELD = re.compile(r"\{[^{}]*\}")
_SUFFIX = re.compile(r"(\.weights\.h5|\.keras|\.h5|\.hdf5)$")


def absolute(path: str) -> str:
    """Returns a URL unchanged, and a path from the root."""
    path = path.removeprefix("file://")
    return path.rstrip("/") if "://" in path else os.path.abspath(path)


def templates(texts: Mapping[str, str]) -> dict[str, list[str]]:
    """Returns the parts between the format fields of each text as a file, and as a directory under `name/`."""
    found = {name: _FIELD.split(absolute(text)) for name, text in texts.items()}
    return found | {f"{name}/": [*parts[:-1], parts[-1] + "/", ""] for name, parts in found.items()}


def describe(path: str, anchors: Mapping[str, Sequence[str]]) -> tuple[str, list[str]]:
    """Returns the most specific of the `templates` that matches a path, and the texts of its fields.

    Example:
        >>> anchors = templates({"file": "/runs/a/{epoch:02d}.keras", "folder": "/runs"})
        >>> describe("/runs/a/07.keras", anchors), describe("/runs/b.h5", anchors), describe("/b.h5", anchors)
        (('file', ['07']), ('folder/', ['b.h5']), ('', []))
    """
    for name, parts in sorted(anchors.items(), key=lambda item: -sum(map(len, item[1]))):
        if match := re.fullmatch("(.+?)".join(map(re.escape, parts)), path):
            return name, list(match.groups())
    return "", []


def resolve(parts: Sequence[str], fields: Sequence[str], saved_path: str) -> str | None:
    """Inverts `describe`. Returns None unless the result is a model file of the same format, within the template.

    Example:
        >>> resolve(["/runs/b/", ".keras"], ["07"], "/runs/a/07.keras"), resolve(["/runs/", ""], ["../b.h5"], "b.h5")
        ('/runs/b/07.keras', None)
    """
    if len(parts) != len(fields) + 1:
        return None
    path = "".join(part + field for part, field in zip(parts, [*fields, ""], strict=True))
    suffix = _SUFFIX.findall(path)
    return path if suffix and suffix == _SUFFIX.findall(saved_path) and ".." not in path.split("/") else None
