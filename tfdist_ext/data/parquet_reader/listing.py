"""Finds the data files of a table, and the columns that the names of its partition folders hold."""

from __future__ import annotations

import functools
import re
import urllib.parse
from collections.abc import Iterator

from tfdist_ext.data.parquet_reader import storage

_TABLE_LOGS = {"_delta_log": "Delta Lake", ".hoodie": "Hudi"}
# Spark, pandas and DuckDB write the first, and earlier releases of DuckDB the second.
_NULL_PARTITIONS = ("__HIVE_DEFAULT_PARTITION__", "NULL")


def find(pattern: str) -> list[str]:
    """Returns the data files of a path, a directory or a pattern, in the same order on every host.

    Raises:
        FileNotFoundError: There is none.
        ValueError: A directory is a table whose log selects among its files.
    """
    system = storage.of(pattern)
    matches = storage.retried(pattern, lambda: [pattern] if system.exists(pattern) else system.glob(pattern))
    # Only the names that a wildcard selects can be markers, so that `_day_*` and `.cache/*` work.
    folders = pattern.rstrip("/").split("/")
    first = next((index for index, name in enumerate(folders) if re.search(r"[*?[]", name)), len(folders))
    is_exact = matches == [pattern] or first == len(folders)
    num_literal = first + (not is_exact and _is_marker(folders[first]))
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
    for name in names:
        if name in _TABLE_LOGS:
            raise ValueError(
                f"Cannot read {location}: it belongs to a {_TABLE_LOGS[name]} table, whose files include deleted and "
                "replaced rows. Pass the list of its current files."
            )
    return not any(map(_is_marker, names))


def _is_marker(name: str) -> bool:
    is_hidden = name.startswith(".") or (name.startswith("_") and "=" not in name)
    return is_hidden or name.endswith((".crc", "_$folder$"))


def _natural_order(path: str) -> tuple[list[str | int], str]:
    """Sorts `data_2` before `data_10`."""
    return [int(part) if index % 2 else part for index, part in enumerate(re.split("([0-9]+)", path))], path
