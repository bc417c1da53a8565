"""What the launcher remembers of one of its directories: which files came from jobs, and the digests of large ones."""

from __future__ import annotations

import contextlib
import os
import pathlib
import stat
import time
from collections.abc import Iterator
from typing import Any

from tfdist_ext._src.tools.launch.project import entries, state

# A file that is younger could change again without a new time.
_SETTLED_NANOSECONDS = 2 * 10**9


class Ledger:
    """The record of a directory. Use `of`.

    Attributes:
        results: The content with which each file has last come from a job.
    """

    def __init__(self, root: pathlib.Path, results: dict[str, str], digests: dict[str, str]):
        self._root, self.results, self._digests = root, results, digests

    @classmethod
    @contextlib.contextmanager
    def of(cls, root: pathlib.Path) -> Iterator[Ledger]:
        """Yields the record of a directory, and stores its changes. Other launchers of the directory wait."""
        folder = state.path("directories", entries.digest([os.fsencode(root)])[:16])
        with state.locked(folder):
            stored: dict[str, Any] = {"results": {}, "digests": {}} | state.read(folder / "ledger.json")
            ledger = cls(root, dict(stored["results"]), dict(stored["digests"]))
            try:
                yield ledger
            finally:
                if (now := {"results": ledger.results, "digests": ledger._digests}) != stored:
                    state.write(folder / "ledger.json", now)

    def digest(self, name: str, status: os.stat_result) -> str:
        """Returns the digest of a file, and reads it only if it has changed."""
        stamp = f"{status.st_size} {status.st_ino} {status.st_mtime_ns} {status.st_ctime_ns} "
        if (known := self._digests.get(name, "")).startswith(stamp):
            return known.removeprefix(stamp)
        is_settled = time.time_ns() - status.st_ctime_ns > _SETTLED_NANOSECONDS
        digest = entries.digest(entries.chunks(f"{self._root}/{name}", status.st_size))
        if is_settled:
            self._digests[name] = stamp + digest
        return digest

    def content(self, name: str) -> str | None:
        """Returns `Entry.content` for what is at a path now, or None if nothing is."""
        try:
            status = os.lstat(path := f"{self._root}/{name}")
        except FileNotFoundError:
            return None
        except NotADirectoryError:
            return ""
        if stat.S_ISLNK(status.st_mode):
            return os.readlink(path)
        return self.digest(name, status) if stat.S_ISREG(status.st_mode) else ""

    def fate_of_results(self) -> dict[str, str | None]:
        """Returns the present content of each result, and None for each of their directories that was deleted."""
        folders = {folder for name in self.results for folder in entries.parents(name)}
        deleted = [folder for folder in folders if not os.path.lexists(self._root / folder)]
        return {name: self.content(name) for name in self.results} | dict.fromkeys(deleted)
