"""Keeps the content that a turn has read, if the same turn goes on to change it."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Collection

from tfdist_ext._src.tools.scripts.files import paths
from tfdist_ext._src.tools.scripts.files.scratch import Scratch

MAX_COPIED_BYTES = 4 << 30
# A command can change any file. Those that it does not name are copied up to this total.
_MAX_PRECAUTION_BYTES = 64 << 20
_MIN_FILE_BYTES = 16 << 10


class Versions:
    """The versions of one turn. Each has a name, and is stored at its path until that changes.

    Attributes:
        directory: Contains the versions that had to be kept, under their names.
    """

    def __init__(self, scratch: Scratch):
        self._scratch, self.directory = scratch, f"{scratch.root}/kept"
        self._stamps = scratch.table("stamp by version")
        self._current = scratch.table("version by path")
        self._unprotected = scratch.table("read since the last command")
        self._totals = scratch.table("copied")

    def read(self, path: str, *, is_changing: bool = False) -> str | None:
        """Returns the name of a file's present version, or None if it is no regular file."""
        if (stamp := paths.stamp(path, of_file=True)) is None and not paths.is_url(path):
            return None
        with self._scratch.locked():
            name = self._current.get(path)
            if name is None or self._stamps.get(name) != stamp:
                self._stamps.put(name := self._scratch.new_name(), stamp)
                self._current.put(path, name)
                self._unprotected.put(path, None)
            if is_changing:
                self.keep(path, is_in_place=True)
        return name

    def store(self, data: bytes) -> str:
        """Returns the name of a version with given content."""
        self._stamps.put(name := self._scratch.new_name(), None)
        if self._reserve(len(data)):
            try:
                with open(f"{self.directory}/{name}", "wb") as file:
                    file.write(data)
            except OSError:
                paths.discard(f"{self.directory}/{name}")
        return name

    def keep(self, path: str, *, is_in_place: bool) -> None:
        """Secures what was read at or below a path that is about to be overwritten in place, or removed."""
        has_other_names = bool(self._current) and is_in_place and self._has_other_names(path)
        for file, name in self._same_file(path) if has_other_names else self._within(path):
            if is_in_place or self._has_other_names(file) or not self._link(file, name):
                self._copy(file, name)
                self._current.drop(file)  # A linked version stays current, because the removal can fail.

    def _has_other_names(self, path: str) -> bool:
        if not paths.stamp(path, of_file=True) or os.stat(path).st_nlink == 1:
            return False
        return os.stat(path).st_nlink > 1 + os.path.exists(f"{self.directory}/{self._current.get(path)}.link")

    def _same_file(self, path: str) -> list[tuple[str, str]]:
        stamp = paths.stamp(path)
        return [(file, name) for file, name in list(self._current.items()) if self._stamps.get(name) == stamp]

    def lose(self, path: str) -> None:
        """Makes the earlier reads of a file unrepeatable."""
        self._current.drop(path)

    def moved(self, source: str, target: str) -> None:
        """Follows a rename."""
        for file, name in self._within(source, target):
            self._current.drop(file)
            self._current.put(moved := target + file.removeprefix(source), name)
            self._unprotected.put(moved, None)

    def protect(self, named: Collection[str]) -> None:
        """Copies what was read before a command starts, given the paths that it is likely to change.

        A hard link would not do: `gzip`, for one, skips a file that has another name.
        """
        for path in named:
            self.keep(path, is_in_place=True)
        for path in list(self._unprotected):
            if (name := self._current.get(path)) and (stamp := self._stamps.get(name)):
                if self._totals.get("bytes", 0) + stamp[0] <= _MAX_PRECAUTION_BYTES:
                    self.keep(path, is_in_place=True)
        self._unprotected.reset()

    def locate(self) -> dict[str, str | None]:
        """Returns for each version its path, an empty string if it is in `directory`, or None if it is lost."""
        places = {name: path for path, name in list(self._current.items())}
        found: dict[str, str | None] = {}
        for name, stamp in list(self._stamps.items()):
            kept = f"{self.directory}/{name}"
            if name in places and paths.stamp(places[name]) == stamp:
                found[name] = places[name]
                continue
            found[name] = "" if paths.stamp(kept) else None
            if found[name] is None and stamp and paths.stamp(f"{kept}.link") == stamp:
                os.replace(f"{kept}.link", kept)
                found[name] = ""
        return found

    def clear(self) -> None:
        """Forgets all versions."""
        if self._stamps:
            paths.discard(self.directory)
        for table in (self._stamps, self._current, self._unprotected, self._totals):
            table.reset()

    def _within(self, path: str, now_at: str | None = None) -> list[tuple[str, str]]:
        if paths.is_url(path):
            return [item for item in list(self._current.items()) if paths.is_within(item[0], path)]
        now_at, files = now_at or path, [path]
        if self._current and paths.is_real_directory(now_at):
            files = [path + file.removeprefix(now_at) for file in paths.tree(now_at)]
        return [(file, name) for file in files if (name := self._current.get(file))]

    def _link(self, path: str, name: str) -> bool:
        link = f"{self._scratch.directory('kept')}/{name}.link"
        with contextlib.suppress(OSError):
            os.link(path, link)
        return os.path.exists(link)

    def _copy(self, path: str, name: str) -> None:
        if (stamp := paths.stamp(path)) and stamp == self._stamps.get(name) and self._reserve(stamp[0]):
            paths.discard(f"{self.directory}/{name}.link")
            try:
                shutil.copyfile(path, f"{self.directory}/{name}")
            except OSError:
                paths.discard(f"{self.directory}/{name}")

    def _reserve(self, num_bytes: int) -> bool:
        total = self._totals.get("bytes", 0) + max(num_bytes, _MIN_FILE_BYTES)
        if (
            total > MAX_COPIED_BYTES
            or 2 * num_bytes > shutil.disk_usage(self._scratch.directory("kept")).free
        ):
            return False
        self._totals.put("bytes", total)
        return True
