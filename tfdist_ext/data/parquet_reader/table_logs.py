"""Detects files of Delta Lake, Hudi and Iceberg tables, whose directories also hold deleted and replaced rows."""

from __future__ import annotations

import json
import os
import re
import urllib.parse
from collections.abc import Iterable, Iterator, Sequence, Set

from tfdist_ext.data import messages
from tfdist_ext.data.parquet_reader import storage
from tfdist_ext.data.parquet_reader.plan import UnreadableError

_LOGS = {"_delta_log": "Delta Lake", ".hoodie": "Hudi"}
_ICEBERG_LOG = re.compile(r"(^|/)metadata/(v?\d+(-[^/]*)?(\.gz)?\.metadata\.json(\.gz)?|version-hint\.text)$")
_NUM_COMMITS = 100


def reject_log(location: str, path: str) -> None:
    """Raises `UnreadableError` if a relative path that was found at a location is in the log of a table."""
    for name in _LOGS.keys() & path.split("/"):
        raise _error(location, _LOGS[name])
    if _ICEBERG_LOG.search(path):
        raise _error(location, "Iceberg")


def reject_enclosing(folders: Iterable[str]) -> None:
    """Raises `UnreadableError` if one of the folders is in a table."""
    for root, kind in _tables_above(folders):
        raise _error(f"a directory or pattern in {root}", kind)


def check_named(paths: Sequence[str]) -> None:
    """Warns if files that were named individually may have deleted rows, as those of an earlier version do.

    Raises:
        UnreadableError: They belong to different versions of a Delta Lake table.
    """
    for root, kind in _tables_above(map(os.path.dirname, paths)):
        if kind == "Delta Lake":
            _check_delta(root, {f"{_resolved(folder)}/{name}" for folder, name in map(os.path.split, paths)})
        else:
            messages.warn_once(
                f"The log of the {kind} table {root} is not read. The dataset includes deleted and replaced rows "
                "unless its files are those of one snapshot without pending deletes."
            )


def _error(location: str, kind: str) -> UnreadableError:
    return UnreadableError(
        location,
        f"it belongs to {'an' if kind == 'Iceberg' else 'a'} {kind} table, whose files include deleted and replaced "
        "rows. Pass the list of its current files.",
    )


def _resolved(folder: str) -> str:
    folder = folder.removeprefix("file://")
    return folder.rstrip("/") if storage.is_url(folder) else os.path.realpath(folder)


def _tables_above(folders: Iterable[str]) -> list[tuple[str, str]]:
    """Returns the root and the format of each table that contains one of the folders."""
    roots = sorted({root for folder in set(folders) for root in _ancestors(_resolved(folder))})
    kinds = storage.in_parallel(_format, roots)
    return [(root, kind) for root, kind in zip(roots, kinds, strict=True) if kind]


def _ancestors(folder: str) -> Iterator[str]:
    while folder and not folder.endswith(":/"):
        yield folder
        folder, _, name = folder.rpartition("/")
        if name.startswith(("_", ".")) and "=" not in name:
            return  # A table does not keep its rows in hidden folders, such as `_change_data`.


def _format(folder: str) -> str | None:
    for name, kind in _LOGS.items():
        if storage.visible_names(f"{folder}/{name}") is not None:
            return kind
    names = storage.visible_names(f"{folder}/metadata") or ()
    return "Iceberg" if any(_ICEBERG_LOG.search(f"metadata/{name}") for name in names) else None


def _check_delta(root: str, paths: Set[str]) -> None:
    names = sorted(storage.visible_names(f"{root}/_delta_log") or ())
    commits = [f"{root}/_delta_log/{name}" for name in names if re.fullmatch(r"\d+\.json", name)]
    added: dict[str, int] = {}
    removed: dict[str, int] = {}
    is_stale: dict[str, bool] = {}
    for version, actions in enumerate(storage.in_parallel(_actions, commits[-_NUM_COMMITS:])):
        for is_added, name, has_deletions in actions:
            if (path := f"{root}/{name}") in paths:
                added.setdefault(path, version if is_added else -1)
                removed[path] = _NUM_COMMITS if is_added else version
                is_stale[path] = has_deletions or not is_added
    if removed and min(removed.values()) <= max(added.values()):
        raise UnreadableError(
            min(removed, key=removed.__getitem__),
            "its Delta Lake table has removed it, and other files of the dataset belong to a later version. Pass the "
            "list of the table's current files.",
        )
    if stale := [path for path in is_stale if is_stale[path]]:
        messages.warn_once(
            f"The dataset includes rows of {stale[0]} that its Delta Lake table has deleted. Unless you want an "
            "earlier version, purge the table's deletion vectors and pass its current files."
        )


def _actions(commit: str) -> list[tuple[bool, str, bool]]:
    """Returns whether each file of a commit is added, its name, and whether it has deleted rows. Removals are first."""
    system = storage.of(commit)
    content = storage.retried(commit, lambda: system.read(commit, 0, system.status(commit)[0]))
    try:
        actions = [json.loads(line) for line in content.splitlines() if line.strip()]
        return [
            (kind == "add", urllib.parse.unquote(file["path"]), bool(file.get("deletionVector")))
            for kind in ("remove", "add")
            for action in actions
            if (file := action.get(kind))
        ]
    except (ValueError, KeyError, TypeError, AttributeError):
        raise UnreadableError(
            commit, "it is not a valid Delta Lake commit. Restore the table's log."
        ) from None
