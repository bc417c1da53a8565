"""Undoes the repetition of a write that cannot be intercepted, if the script went on to move or rewrite that file."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import time
from collections.abc import Iterator

from tfdist_ext._src.tools.scripts.files import paths
from tfdist_ext._src.tools.scripts.files.versions import Versions

# Modification times come from a coarse clock.
_SLACK_SECONDS = 0.02


class NativeWrites:
    """The first worker's part. A file is repaired only if it again has exactly the content of that write."""

    def __init__(self, versions: Versions):
        self._versions, self._began_at = versions, time.time()
        self._written: dict[str, tuple[bytes | None, str]] = {}
        self._final: dict[str, tuple[list[int] | None, str | None]] = {}

    def __contains__(self, path: str) -> bool:
        return path in self._written

    def begin(self) -> None:
        """Starts a turn."""
        self._began_at, self._written, self._final = time.time() - _SLACK_SECONDS, {}, {}

    def before_change(self, path: str, line: str) -> None:
        """Notes a file that is about to change, and that no intercepted call of this turn has written."""
        with contextlib.suppress(OSError):
            if os.path.getmtime(path) >= self._began_at and not os.path.islink(path) and os.path.isfile(path):
                self._written[path] = _digest(path), line

    def end(self) -> None:
        """Keeps the final content of these files."""
        for path in list(self._written):
            if not (os.path.exists(path) and paths.is_open(path)):
                self._final[path] = paths.stamp(path), self._versions.read(path, is_changing=True)

    def repair(self) -> Iterator[str]:
        """Restores it, once all workers have had their turns. Yields a message for each file where it cannot."""
        for path, (stamp, version) in self._final.items():
            if paths.stamp(path) == stamp:
                continue
            (digest, line), kept = self._written[path], f"{self._versions.directory}/{version}"
            if digest is None or _digest(path) != digest or not (stamp is None or os.path.exists(kept)):
                yield (
                    f"{path} was written again after the script had changed it at {line}. If native code of the "
                    "script writes it, every worker does so."
                )
            elif stamp is None:
                os.unlink(path)
            else:
                shutil.copyfile(kept, path)


def _digest(path: str) -> bytes | None:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").digest()
    return None
