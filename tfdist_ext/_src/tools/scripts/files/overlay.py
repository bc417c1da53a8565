"""Holds the changes that only a repeating worker makes, such as a directory that is named after its own clock."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator

from tfdist_ext._src.tools.scripts.files import paths
from tfdist_ext._src.tools.scripts.files.scratch import Scratch


class Overlay:
    """A private mirror of the file system. At and below a claimed path, it replaces the real files."""

    def __init__(self, scratch: Scratch):
        self._scratch, self._root = scratch, f"{scratch.root}/overlay"
        # The line that claimed each path, and the stamp of the real file at that time.
        self._claims = scratch.table("claims")
        self._recent: set[str] = set()

    def __bool__(self) -> bool:
        return bool(self._claims)

    def covers(self, path: str) -> bool:
        """Returns whether a path is private."""
        return bool(self._claims) and any(parent in self._claims for parent in paths.lineage(path))

    def mirror(self, path: str) -> str:
        """Returns where the private version of a path is stored."""
        return self._root + os.path.normpath("/" + path.lstrip("/"))

    def public(self, path: str) -> str:
        """Inverts `mirror`, and returns other paths unchanged."""
        return (path.removeprefix(self._root) or "/") if paths.is_within(path, self._root) else path

    def claim(self, path: str, line: str) -> str:
        """Makes a path private, and returns its `mirror`, whose parent exists."""
        if not self.covers(path):
            self._claims.put(path, [line, paths.stamp(path)])
            self._recent.add(path)
        os.makedirs(os.path.dirname(mirror := self.mirror(path)), exist_ok=True)
        return mirror

    def claimed_in(self, directory: str) -> set[str]:
        """Returns the names in a directory that were claimed since the last `yield_to`.

        Older ones are not listed, because the directory has the first worker's files under other names.
        """
        return {
            name
            for parent, name in map(os.path.split, self._claims.keys() & self._recent)
            if parent == directory
        }

    def release(self, path: str) -> None:
        """Discards what is private at and below a path."""
        if self._claims:
            mirror = self.mirror(path)
            for file in paths.tree(mirror) if paths.is_real_directory(mirror) else ():
                self._claims.drop(path + file.removeprefix(mirror))
            self._claims.drop(path)
            paths.discard(mirror)

    def yield_to(self, has_changed: Callable[[str], bool]) -> None:
        """Gives up the paths that have really changed since they were claimed."""
        self._recent = set()
        pending = list(self._claims.items())
        while pending:
            path, (line, stamp) = pending.pop()
            mirror = self.mirror(path)
            if os.path.lexists(mirror) and not has_changed(path) and paths.stamp(path) == stamp:
                if path not in self._claims:
                    self._claims.put(path, [line, stamp])
            elif paths.is_real_directory(mirror):
                self._claims.drop(path)
                pending += [(f"{path}/{name}", [line, None]) for name in os.listdir(mirror)]
            else:
                self.release(path)

    def expose(self, path: str | None = None) -> None:
        """Links one or all private directories into the real file system, for native code. See `Scratch.link`."""
        for one in list(self._claims) if path is None else [path]:
            if one in self._claims and not paths.is_url(one) and os.path.isdir(self.mirror(one)):
                self._scratch.link(self.mirror(one), one)

    def files(self) -> Iterator[tuple[str, str]]:
        """Yields the path of each private file, and the line that claimed it."""
        for path, (line, _) in list(self._claims.items()):
            yield from (
                (self.public(file), line) for file in paths.tree(self.mirror(path)) if os.path.isfile(file)
            )
