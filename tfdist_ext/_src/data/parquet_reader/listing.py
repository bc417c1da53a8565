"""Finds the data files of a table, and the columns that the names of its partition folders hold."""

from __future__ import annotations

import functools
import os
import re
import urllib.parse
from collections.abc import Iterator, Sequence

from tfdist_ext._src.data.parquet_reader import storage, table_logs

# Spark, pandas and DuckDB write the first, and earlier releases of DuckDB the second.
_NULL_PARTITIONS = ("__HIVE_DEFAULT_PARTITION__", "NULL")


def find(patterns: Sequence[str]) -> list[str]:
    """Returns the data files of paths, directories and patterns, in the same order on every host.

    Raises:
        FileNotFoundError: One of them has none.
        ValueError: A directory or a pattern is in a table whose log selects among its files.
    """
    paths, named, folders = [], [], set[str]()
    for pattern in patterns:
        paths += (found := _find(pattern))
        if found == [pattern]:
            named.append(pattern)
        elif storage.is_url(pattern) and found[0].startswith(pattern.rstrip("/") + "/"):
            folders.add(pattern)  # Its listing has shown any log below it, which saves requests.
        else:
            folders.update(map(os.path.dirname, found))
    table_logs.reject_enclosing(folders)
    table_logs.check_named(named)
    return paths


def _find(pattern: str) -> list[str]:
    system = storage.of(pattern)
    matches = storage.retried(pattern, lambda: [pattern] if system.exists(pattern) else system.glob(pattern))
    # Only the names that a wildcard selects can be markers, so that `_day_*` and `.cache/*` work.
    folders = pattern.rstrip("/").split("/")
    first = next((index for index, name in enumerate(folders) if re.search(r"[*?[]", name)), len(folders))
    is_exact = matches == [pattern] or first == len(folders)
    num_literal = first + (not is_exact and is_marker(folders[first]))
    paths: list[str] = []
    for match in matches:
        if is_exact or _is_data(match, match.rstrip("/").split("/")[num_literal:]):
            paths += _files_at(system, match)
    if not paths:
        raise FileNotFoundError(
            f"No data file matches {pattern!r}. Check the path and the job that wrote it."
        )
    return sorted(set(paths), key=_natural_order)


def partitions(path: str) -> dict[str, str | None]:
    """Returns the value of each `name=value` folder of a path."""
    path = path.partition("?")[0] if path.startswith(("http://", "https://")) else path
    pairs = (folder.partition("=") for folder in path.split("/")[:-1])
    return {
        urllib.parse.unquote(name): None if value in _NULL_PARTITIONS else urllib.parse.unquote(value)
        for name, separator, value in pairs
        if name and separator
    }


def _files_at(system: storage.Storage, path: str) -> Iterator[str]:
    names = storage.retried(path, functools.partial(system.files_in, path))
    if names is None:
        yield path
    for name in names or ():
        if _is_data(path, name.split("/")):
            yield f"{path.rstrip('/')}/{name}"


def _is_data(location: str, names: list[str]) -> bool:
    table_logs.reject_log(location, "/".join(names))
    return not any(map(is_marker, names))


def is_marker(name: str) -> bool:
    """Returns whether a file or folder holds a writer's bookkeeping instead of rows."""
    is_hidden = name.startswith(".") or (name.startswith("_") and "=" not in name)
    return is_hidden or name.endswith((".crc", "_$folder$"))


def _natural_order(path: str) -> tuple[list[str | int], str]:
    """Sorts `data_2` before `data_10`."""
    return [int(part) if index % 2 else part for index, part in enumerate(re.split("([0-9]+)", path))], path
