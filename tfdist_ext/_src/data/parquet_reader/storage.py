"""Lists and reads files on a local disk or at a URL. Every failure here is an `OSError`, and never means damage."""

from __future__ import annotations

import abc
import concurrent.futures
import glob
import os
import time
from collections.abc import Callable, Sequence
from typing import TypeVar

from tfdist_ext._src.data import messages

RETRY_SECONDS = (0.25, 1.0, 4.0)
# The entries of fsspec's `info` that identify the version of a file in the common stores.
_VERSIONS = ("size", "ETag", "etag", "generation", "mtime", "created")
_NUM_THREADS = 16
_Result = TypeVar("_Result")


class Storage(abc.ABC):
    """A file system. Paths keep their scheme."""

    @abc.abstractmethod
    def glob(self, pattern: str) -> list[str]:
        """Returns the paths that match a pattern."""

    @abc.abstractmethod
    def exists(self, path: str) -> bool:
        """Returns whether a path is a file or a directory."""

    @abc.abstractmethod
    def files_in(self, path: str) -> list[str] | None:
        """Returns the relative names of all files below a directory, or None if `path` is a file."""

    @abc.abstractmethod
    def names_in(self, path: str) -> list[str] | None:
        """Returns the names directly in a directory, or None if there is no such directory."""

    @abc.abstractmethod
    def status(self, path: str) -> tuple[int, str]:
        """Returns the size of a file, and a string that changes when the file does."""

    @abc.abstractmethod
    def read(self, path: str, start: int, stop: int) -> bytes:
        """Returns a range of a file."""


class _Local(Storage):
    """Unlike fsspec, it follows links to directories and keeps relative paths."""

    def glob(self, pattern: str) -> list[str]:
        return glob.glob(pattern, recursive=True)

    def exists(self, path: str) -> bool:
        return os.path.lexists(path)

    def files_in(self, path: str) -> list[str] | None:
        def fail(error: OSError) -> None:
            raise error

        if not os.path.isdir(path):
            return None
        tree = os.walk(path, onerror=fail, followlinks=True)
        return [os.path.relpath(os.path.join(top, name), path) for top, _, names in tree for name in names]

    def names_in(self, path: str) -> list[str] | None:
        return os.listdir(path) if os.path.isdir(path) else None

    def status(self, path: str) -> tuple[int, str]:
        status = os.stat(path)
        return status.st_size, f"{status.st_ino} {status.st_mtime_ns}"

    def read(self, path: str, start: int, stop: int) -> bytes:
        with open(path, "rb") as file:
            file.seek(start)
            return file.read(stop - start)


class _Fsspec(Storage):
    def __init__(self, url: str) -> None:
        import fsspec

        self._scheme = url.partition("://")[0]
        self._system = fsspec.core.url_to_fs(url, use_listings_cache=False)[0]
        self._is_web = self._scheme in ("http", "https")

    def glob(self, pattern: str) -> list[str]:
        import fsspec

        # Matches lack the scheme, user, host and port, so their start is replaced with that of the pattern.
        start = pattern.rstrip("/").split("/")
        stripped = fsspec.core.strip_protocol(pattern).strip("/").split("/")
        while stripped and start[-1] == stripped[-1]:
            del start[-1], stripped[-1]
        matches = self._system.glob(pattern)
        return ["/".join(start + path.lstrip("/").split("/")[len(stripped) :]) for path in matches]

    def exists(self, path: str) -> bool:
        # Web servers have no directories, and `?` in their URLs is no wildcard.
        return self._is_web or bool(self._system.exists(path))

    def files_in(self, path: str) -> list[str] | None:
        if self._is_web or (info := self._system.info(path))["type"] != "directory":
            return None
        top = info["name"].rstrip("/")
        # The generic `find`, which object stores replace, would report a directory that it cannot list as empty.
        names = self._system.find(path, **({} if self._system.async_impl else {"on_error": "raise"}))
        return [name[len(top) + 1 :] for name in names if not name.endswith("/")]

    def names_in(self, path: str) -> list[str] | None:
        if self._is_web or not self._system.exists(path) or not self._system.isdir(path):
            return None
        return [name.rstrip("/").rpartition("/")[2] for name in self._system.ls(path, detail=False)]

    def status(self, path: str) -> tuple[int, str]:
        try:
            info = self._system.info(path)
        except FileNotFoundError as error:
            # fsspec reports every failed request to a web server as a missing file.
            if self._is_web and error.__cause__ is not None and not str(error.__cause__).startswith("404"):
                raise error.__cause__ from None
            raise
        if info["size"] is None:
            raise OSError("the server does not report the size of the file")
        return info["size"], repr([info.get(name) for name in _VERSIONS])

    def read(self, path: str, start: int, stop: int) -> bytes:
        content: bytes = self._system.cat_file(path, start=start, end=stop)
        if len(content) > stop - start:
            raise OSError("the server does not support range requests")
        return content


def is_url(path: str) -> bool:
    """Returns whether a path has a scheme."""
    return "://" in path


def of(path: str) -> Storage:
    """Returns the file system of a path.

    Raises:
        ImportError: No installed package supports the scheme.
    """
    if not is_url(path):
        return _Local()
    try:
        return _Fsspec(path)
    except (ImportError, ValueError) as error:
        raise ImportError(
            f"No installed package can open {path} ({error}). Install tfdist_ext with the `parquet` extra, and with "
            "the `cloud` extra for s3:// and gs://."
        ) from error


def retried(path: str, request: Callable[[], _Result]) -> _Result:
    """Makes a request about a path, and repeats it after a failure that may pass."""
    delays = iter(RETRY_SECONDS)
    while True:
        try:
            return request()
        except FileNotFoundError:
            raise FileNotFoundError(f"{path} does not exist. Every worker must be able to read it.") from None
        except PermissionError:
            raise
        except Exception as error:  # The client of each store has its own classes.
            if (seconds := next(delays, None)) is None:
                raise OSError(
                    f"Cannot reach {path} ({type(error).__name__}: {error}). Restart the job once it is available."
                ) from error
        time.sleep(seconds)


def visible_names(path: str, is_log: bool = False) -> list[str] | None:
    """Returns the names in a directory outside the selected data, or None if it is missing or access is denied.

    Raises:
        OSError: The directory `is_log` of a table, and exists, but cannot be listed.
    """
    system = of(path)

    def request() -> list[str] | Exception | None:
        try:
            return system.names_in(path)
        except (FileNotFoundError, NotADirectoryError):
            return None
        except PermissionError as error:
            return error

    try:
        found = retried(path, request)
    except OSError as error:  # Not all clients report denied access as `PermissionError`.
        found = error
    if not isinstance(found, Exception):
        return found
    parent, _, name = path.rpartition("/")
    siblings = visible_names(parent) if is_log else None
    if siblings is not None and name not in siblings:
        return None
    if siblings is not None or (is_log and _is_known_to_exist(system, path)):
        raise OSError(
            f"Cannot list {path} ({found.__cause__ or found}), so the files may hold rows that their table has "
            "deleted. Get read access to it, or copy the current files out of the table."
        ) from found
    if found.__cause__ is not None:
        messages.warn_once(f"Cannot look for a table's log or other partitions in {path}: {found.__cause__}")
    return None


def _is_known_to_exist(system: Storage, path: str) -> bool:
    try:
        return system.exists(path)
    except Exception:  # An object store denies access to a prefix whether or not it has objects.
        return False


def in_parallel(request: Callable[[str], _Result], paths: Sequence[str]) -> list[_Result]:
    """Returns the result of a request for each path."""
    # These clients share one connection, which is not thread-safe.
    is_serial = any(path.startswith(("ftp://", "sftp://", "ssh://")) for path in paths)
    with concurrent.futures.ThreadPoolExecutor(1 if is_serial else _NUM_THREADS) as pool:
        return list(pool.map(request, paths))
