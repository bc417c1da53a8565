"""Infers the type of a partition column from all folders of its table, so that every selection has the same one."""

from __future__ import annotations

import os
import re
import urllib.parse
from collections.abc import Iterable, Sequence

import pyarrow as pa

from tfdist_ext._src.data import messages
from tfdist_ext._src.data.parquet_reader import listing, storage


def inferred(name: str, paths: Sequence[str]) -> pa.DataType:
    """Returns the type of a column, given the selected files that have a folder for it."""
    selected = _type(name, paths)
    if selected == pa.string():
        return selected
    others = [path for layout in {_layout(name, path) for path in paths} for path in _folders(*layout)]
    kind = _type(name, [*paths, *others])
    if selected not in (kind, pa.null()):
        messages.warn_once(
            f"The partition column {name!r} is read as strings because of folders that are not selected, whose values "
            f"have leading zeros or other text. To convert it, pass `columns={{{name!r}: tf.{selected}, ...}}`."
        )
    return kind


def _type(name: str, paths: Iterable[str]) -> pa.DataType:
    values = {value for path in paths if (value := listing.partitions(path).get(name)) is not None}
    if not values:
        return pa.null()
    # A value such as `007` remains a string.
    if all(re.fullmatch("0|-?[1-9][0-9]{0,17}", value) for value in values):
        return pa.int64()
    return pa.bool_() if {value.lower() for value in values} <= {"true", "false"} else pa.string()


def _layout(name: str, path: str) -> tuple[str, tuple[str, ...]]:
    """Returns the root of a file's table, and the keys of its partition folders down to that of a column."""
    folders = (path if storage.is_url(path) else os.path.join(os.getcwd(), path)).split("/")[:-1]
    keys = [folder.partition("=")[0] if "=" in folder else "" for folder in folders]
    last = max(index for index, key in enumerate(keys) if urllib.parse.unquote(key) == name)
    first = max(index for index in range(last) if not keys[index]) + 1
    return "/".join(folders[:first]) + "/", tuple(keys[first : last + 1])


def _folders(root: str, keys: Sequence[str]) -> list[str]:
    folders = [root]
    for key in keys:
        listings = zip(folders, storage.in_parallel(storage.visible_names, folders), strict=True)
        folders = [
            f"{folder}{name}/"
            for folder, names in listings
            for name in names or ()
            if name.startswith(f"{key}=") and not listing.is_marker(name)
        ]
    return folders
