"""Decides which ignored files to mention, and whether a job would see only part of its data. Pure."""

from __future__ import annotations

import collections
import posixpath
import re
import shlex
from collections.abc import Callable, Iterable, Sequence

from tfdist_ext._src.tools.launch.project import entries

_OF_TOOLS = re.compile(
    r"\.(DS_Store|idea|vscode|\w+_cache|tox|nox|coverage|venv|hypothesis|gitignore)|node_modules|_build"
    r"|.*(\.egg-info|\.py[co]|\.swp|~)"
)
_NOT_DATA = re.compile(r"\..*|.*\.(pyi?|ipynb|md|rst|sh|ya?ml|toml|cfg|ini|lock|log)|(README|LICENSE).*")
# The top of a project has all kinds of settings and notes.
_NOT_DATA_AT_THE_TOP = re.compile(r"[^.]*|.*\.(json|txt)")


class PartialDataError(ValueError):
    """A job would get only some files of a folder."""


def worth_mentioning(ignored: Iterable[str]) -> list[str]:
    """Drops the files of editors and other tools, and puts directories first. Their names end with a slash.

    Example:
        >>> worth_mentioning([".env", ".mypy_cache/", "src/mine.egg-info/", "data/"])
        ['data/', '.env']
    """
    kept = (name for name in ignored if not _OF_TOOLS.fullmatch(posixpath.basename(name.rstrip("/"))))
    return sorted(kept, key=lambda name: (not name.endswith("/"), name))


def summary(ignored: Sequence[str]) -> str:
    """Names a result of `worth_mentioning`, so that one large folder does not hide the others.

    Example:
        >>> summary(["data/a/", ".env", *(f"data/{number}.csv" for number in range(9))])
        'data/*, .env'
    """
    folders = [posixpath.dirname(name.rstrip("/")) for name in ignored]
    counts = collections.Counter(filter(None, folders))
    names = (
        f"{folder}/*" if counts[folder] > 3 else name for name, folder in zip(ignored, folders, strict=True)
    )
    return entries.listed(dict.fromkeys(names), 10)


def check_whole(sent: Iterable[str], ignored: Iterable[str], sample: Callable[[str], Iterable[str]]) -> None:
    """Raises `PartialDataError` if a folder has files of one kind that are sent, and others that are ignored.

    Args:
        sent: The files that are sent without being named.
        ignored: A result of `worth_mentioning`.
        sample: Returns the paths of some files below an ignored directory.
    """
    examples: dict[tuple[str, str | None], str] = {}
    for name in sent:
        for folder in list(entries.parents(name)) or [""]:
            examples.setdefault((folder, _kind(name)), name)
    with_data = {folder for folder, kind in examples if kind is not None}
    for name in ignored:
        if (folder := posixpath.dirname(name.rstrip("/"))) not in with_data:
            continue
        is_directory = name.endswith("/")
        for file in [name] if not is_directory else sample(name) if folder else ():
            if (kind := _kind(file)) is not None and (folder, kind) in examples:
                whole, pattern = (
                    (folder or name),
                    (name if is_directory else posixpath.join(folder, f"*{kind}")),
                )
                raise PartialDataError(
                    f"the job would see only part of {folder or 'this directory'}: Git ignores {file}, but not "
                    f"{examples[folder, kind]}. Pass --include {shlex.quote(whole if folder else pattern)} to send "
                    f"all of it, or --exclude {shlex.quote(name)} if the job does not need that"
                )


def _kind(name: str) -> str | None:
    folder, base = posixpath.split(name)
    if _NOT_DATA.fullmatch(base) or (not folder and _NOT_DATA_AT_THE_TOP.fullmatch(base)):
        return None
    # Shards are often named like train.tfrecord-00003-of-00064.
    return re.sub(r"-\d+(-of-\d+)?$", "", posixpath.splitext(base)[1])
