"""Detects files of Delta Lake, Hudi and Iceberg tables, whose directories also hold deleted and replaced rows."""

from __future__ import annotations

import collections
import gzip
import json
import os
import re
import urllib.parse
from collections.abc import Iterable, Iterator, Sequence, Set
from typing import Any

from tfdist_ext._src.data.parquet_reader import storage
from tfdist_ext._src.data.parquet_reader.plan import UnreadableError

_LOGS = {"_delta_log": "Delta Lake", ".hoodie": "Hudi"}
_ICEBERG_LOG = re.compile(r"(^|/)metadata/(v?\d+(-[^/]*)?(\.gz)?\.metadata\.json(\.gz)?|version-hint\.text)$")
_ICEBERG_VERSION = re.compile(r"v?(\d+)\b.*\.metadata\.json(\.gz)?")
_DELTA_FILE = re.compile(r"(\d+)(\.json|\.checkpoint(\.[\w.-]+)?\.(json|parquet))")
# The file group and the instant of a base file or of a log file.
_HUDI_FILE = re.compile(r"\.?([^_]+)_(?:[\d-]+_)?(\d+)\.(parquet|log\..*)")
_HUDI_INSTANT = re.compile(r"(\d+)(?:_\d+)?\.(.+)")
_PASS_CURRENT = "Pass the list of the table's current files, or copy these files out of the table."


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
    """Checks that files that were named individually have no rows that their table has deleted or replaced.

    Raises:
        UnreadableError: They have such rows, or the table's log does not show that they have none.
    """
    remaining = {f"{_resolved(folder)}/{name}" for folder, name in map(os.path.split, paths)}
    checks = {"Delta Lake": _check_delta, "Hudi": _check_hudi, "Iceberg": _check_iceberg}
    # A table inside another one comes first.
    for root, kind in reversed(_tables_above(map(os.path.dirname, paths))):
        own = {path for path in remaining if path.startswith(f"{root}/")}
        remaining -= own
        try:
            if own:
                checks[kind](root, own)
        except UnreadableError:
            raise
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError, EOFError) as error:
            raise UnreadableError(root, f"its {kind} log is not valid: {error!r}. Restore the log.") from None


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
        if storage.visible_names(f"{folder}/{name}", is_log=True) is not None:
            return kind
    names = storage.visible_names(f"{folder}/metadata", is_log=True) or ()
    return "Iceberg" if any(_ICEBERG_LOG.search(f"metadata/{name}") for name in names) else None


def _content(path: str) -> bytes:
    system = storage.of(path)
    return storage.retried(path, lambda: system.read(path, 0, system.status(path)[0]))


def _check_delta(root: str, paths: Set[str]) -> None:
    commits: dict[int, str] = {}
    checkpoints = collections.defaultdict[int, list[str]](list)
    for name in storage.visible_names(f"{root}/_delta_log") or ():
        if found := _DELTA_FILE.fullmatch(name):
            if found[2] == ".json":
                commits[int(found[1])] = f"{root}/_delta_log/{name}"
            else:
                checkpoints[int(found[1])].append(f"{root}/_delta_log/{name}")
    first = end = max([*commits, *checkpoints], default=-1) + 1
    while first - 1 in commits:
        first -= 1
    # The versions from which the log is complete. Version -1 is the empty table.
    starts = [version for version in (-1, *sorted(checkpoints)) if version >= first - 1]

    def versions(start: int) -> Iterator[dict[str, bool]]:
        """Yields the files of each version, and whether they have a deletion vector."""
        files: dict[str, bool] = {}
        later = [commits[version] for version in range(start + 1, end)]
        for actions in storage.in_parallel(_actions, checkpoints[start]):
            files |= dict(_files(root, actions, "add"))
        yield files
        for actions in storage.in_parallel(_actions, later):
            for path, _ in _files(root, actions, "remove"):
                files.pop(path, None)
            files |= dict(_files(root, actions, "add"))
            yield files

    *_, current = versions(starts[-1])
    if not (stale := sorted(path for path in paths if current.get(path, True))):
        return
    # All files of an earlier version are a deliberate choice, unless a listing of the directory gives the same ones.
    if not current.keys() <= paths and any(
        files.keys() == paths and not any(files.values()) for files in versions(starts[0])
    ):
        return
    if stale[0] in current:
        raise UnreadableError(
            stale[0],
            "its Delta Lake table has deleted some of its rows with a deletion vector. Rewrite it with `REORG TABLE "
            "... APPLY (PURGE)`, and pass the list of the table's current files.",
        )
    raise UnreadableError(stale[0], f"its Delta Lake table has removed it or never added it. {_PASS_CURRENT}")


def _actions(path: str) -> list[dict[str, Any]]:
    """Returns the actions of a commit or a checkpoint of Delta Lake, with those of its sidecar files."""
    import pyarrow.parquet

    if path.endswith(".json"):
        actions = [json.loads(line) for line in _content(path).splitlines() if line.strip()]
    else:
        file = pyarrow.parquet.ParquetFile(pyarrow.BufferReader(_content(path)))
        actions = file.read(["add.path", "add.deletionVector", "sidecar.path"]).to_pylist()
    sidecars = [os.path.basename(one["sidecar"]["path"]) for one in actions if one.get("sidecar")]
    return actions + [
        one for name in sidecars for one in _actions(f"{os.path.dirname(path)}/_sidecars/{name}")
    ]


def _files(root: str, actions: Iterable[dict[str, Any]], kind: str) -> Iterator[tuple[str, bool]]:
    for file in filter(None, (action.get(kind) for action in actions)):
        name = urllib.parse.unquote(file["path"])
        is_absolute = name.startswith("/") or storage.is_url(name)
        has_deletions = bool((file.get("deletionVector") or {}).get("cardinality"))
        yield _resolved(name) if is_absolute else f"{root}/{name}", has_deletions


def _check_iceberg(root: str, paths: Set[str]) -> None:
    """Compares the files with the totals of the snapshots, because their lists of files need an Avro reader."""
    names = map(_ICEBERG_VERSION.fullmatch, storage.visible_names(f"{root}/metadata") or ())
    newest = max(filter(None, names), key=lambda found: int(found[1]))[0]
    content = _content(f"{root}/metadata/{newest}")
    metadata = json.loads(gzip.decompress(content) if ".gz" in newest else content)
    # By snapshot without delete files, the number and the bytes of its files.
    totals = {
        one["snapshot-id"]: (
            int(summary.get("total-data-files", -1)),
            int(summary.get("total-files-size", -1)),
        )
        for one in metadata.get("snapshots", ())
        if (summary := one.get("summary", {})).get("total-delete-files", "0") == "0"
    }
    current, system = totals.get(metadata.get("current-snapshot-id")), storage.of(root)
    stored = storage.retried(root, lambda: system.files_in(root)) or ()
    num_stored = sum(name.endswith(".parquet") and not name.startswith("metadata/") for name in stored)
    if current is not None and current[0] == num_stored:
        return  # Every stored file is current.
    sizes = storage.in_parallel(
        lambda path: storage.retried(path, lambda: system.status(path)[0]), sorted(paths)
    )
    # A listing of the directory is not a deliberate choice of an earlier snapshot.
    if (len(paths), sum(sizes)) not in (
        [current] if len(paths) == num_stored or not current else totals.values()
    ):
        remedy = (
            "Pass the list of all its current files" if current else "Compact it to apply its delete files"
        )
        raise UnreadableError(
            min(paths),
            "its Iceberg table has deleted or replaced rows, and the given files are not those of one snapshot without "
            f"delete files. {remedy}, or copy these files out of the table.",
        )


def _check_hudi(root: str, paths: Set[str]) -> None:
    pending, completed = set[str](), dict[str, str]()
    for folder in (f"{root}/.hoodie", f"{root}/.hoodie/timeline"):
        for found in filter(None, map(_HUDI_INSTANT.fullmatch, storage.visible_names(folder) or ())):
            if found[2].endswith(("requested", "inflight")):
                pending.add(found[1])
            else:
                completed[found[1]] = f"{folder}/{found[0]}"
    pending -= completed.keys()
    # Clustering and overwrites name the file groups that they retire.
    replacements = {one: _content(path) for one, path in completed.items() if path.endswith(".replacecommit")}
    # By folder and file group, the newest instant, and whether it has a log file.
    newest: dict[tuple[str, str], tuple[str, bool]] = {}
    folders = sorted(set(map(os.path.dirname, paths)))
    for folder, names in zip(folders, storage.in_parallel(storage.visible_names, folders), strict=True):
        for found in filter(None, map(_HUDI_FILE.fullmatch, names or ())):
            if found[2] not in pending:
                own = found[2], found[3] != "parquet"
                newest[folder, found[1]] = max(own, newest.get((folder, found[1]), own))
    for path in sorted(paths):
        file = _HUDI_FILE.fullmatch(os.path.basename(path))
        instant, has_log = newest.get((os.path.dirname(path), file[1] if file else ""), ("", False))
        if has_log:
            raise UnreadableError(
                path, "its Hudi table has updates and deletions of it in log files. Compact the table first."
            )
        if (
            not file
            or instant != file[2]
            or any(later > instant and file[1].encode() in text for later, text in replacements.items())
        ):
            raise UnreadableError(
                path, f"its Hudi table has replaced it or never committed it. {_PASS_CURRENT}"
            )
