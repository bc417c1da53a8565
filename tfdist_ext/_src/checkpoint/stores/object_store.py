"""Which requests to a store make a checkpoint?

Everything that changes one goes through an `ObjectStore`, so that a test can end the world at any request. `fsspec`
speaks with S3, Google Cloud Storage, Azure, HDFS and others.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import Protocol

from tfdist_ext._src.base.errors import CheckpointError


class ObjectStore(Protocol):
    """Named bytes. Each is there as a whole or not at all; nothing else is promised.

    Names are relative to the place of the checkpoints. Each method raises OSError, or what its library raises.
    """

    def put_file(self, name: str, path: str) -> None:
        """Stores the content of a file."""

    def put(self, name: str, data: bytes, *, is_new: bool = False) -> None:
        """Stores bytes; with `is_new`, raises FileExistsError where the name is taken, if the store can tell."""

    def copy(self, source: str, name: str) -> None:
        """Stores the content of another name, without a download."""

    def get_file(self, name: str, path: str) -> None:
        """Writes what is stored to a file."""

    def get(self, name: str) -> bytes | None:
        """Returns what is stored, None if nothing is."""

    def sizes(self) -> dict[str, int]:
        """Returns the number of bytes of everything that is stored."""

    def remove(self, name: str) -> None:
        """Removes what is stored, if anything is."""


class FsspecStore:
    """A store that `fsspec` knows.

    Args:
        url: For instance `"s3://bucket/run"`. Keys and addresses come from the environment or from fsspec's own
            configuration, as for every program that uses it.

    Raises:
        CheckpointError: What speaks with such a store is not installed.
    """

    def __init__(self, url: str):
        try:
            import fsspec

            # What another process stored a moment ago counts: no listing may be remembered.
            self._system, root = fsspec.core.url_to_fs(url, use_listings_cache=False)
        except (ImportError, ValueError) as error:
            # fsspec's error names the package for other stores.
            fix = " Install it: `pip install fsspec`." if isinstance(error, ModuleNotFoundError) else ""
            if isinstance(error, ImportError) and url.startswith(("s3://", "gs://", "gcs://")):
                fix = " Install tfdist_ext with the `cloud` extra."
            raise CheckpointError(f"Cannot reach {url}: {error}.{fix}", path=url) from error
        self._root = root.rstrip("/")

    def put_file(self, name: str, path: str) -> None:
        """See `ObjectStore`."""
        self._write(name, lambda target: self._system.put_file(path, target))

    def put(self, name: str, data: bytes, *, is_new: bool = False) -> None:
        """See `ObjectStore`."""
        if is_new:
            try:
                self._write(name, lambda target: self._system.pipe_file(target, data, mode="create"))
                return
            except (TypeError, NotImplementedError):
                pass  # The client has no conditional writes.
            except OSError as error:
                # s3fs reports HTTP 501, from a server without conditional writes, as ENOSYS.
                if error.errno not in (errno.ENOSYS, errno.ENOTSUP):
                    raise
        self._write(name, lambda target: self._system.pipe_file(target, data))

    def copy(self, source: str, name: str) -> None:
        """See `ObjectStore`."""
        self._system.cp_file(self._path(source), self._path(name))

    def get_file(self, name: str, path: str) -> None:
        """See `ObjectStore`."""
        self._system.get_file(self._path(name), path)

    def get(self, name: str) -> bytes | None:
        """See `ObjectStore`."""
        try:
            return self._system.cat_file(self._path(name))
        except FileNotFoundError:
            return None

    def sizes(self) -> dict[str, int]:
        """See `ObjectStore`."""
        self._system.invalidate_cache()
        try:
            found = self._system.find(self._root, detail=True)
            if not found:
                # fsspec's generic `find` reports an unreadable directory as empty; `ls` raises.
                self._system.ls(self._root)
        except FileNotFoundError:
            return {}
        return {self._name(path): int(details["size"] or 0) for path, details in found.items()}

    def remove(self, name: str) -> None:
        """See `ObjectStore`."""
        try:
            self._system.rm_file(self._path(name))
        except FileNotFoundError:
            return

    def _write(self, name: str, write: Callable[[str], None]) -> None:
        """Writes; what is a file system behind its URL (SFTP, SMB) wants the folder to be there."""
        target = self._path(name)
        try:
            write(target)
        except FileNotFoundError:
            # A bucket that is missing may be a wrong name, and is nothing to be made.
            if not self._system.exists("/" if target.startswith("/") else target.partition("/")[0]):
                raise
            self._system.makedirs(target.rpartition("/")[0], exist_ok=True)
            write(target)

    def _path(self, name: str) -> str:
        return f"{self._root}/{name}"

    def _name(self, path: str) -> str:
        return path[len(self._root) :].lstrip("/")
