"""Publishes files that several workers may write to the same path at the same time.

Each worker writes to a private directory and then renames complete files into place. Workers do not communicate, so
any subset of them can save, to shared or to separate storage.
"""

from __future__ import annotations

import contextlib
import errno
import os
import pathlib
import posixpath
import socket
import tempfile
import time
import uuid
from collections.abc import Iterator

import tensorflow as tf

# The lock covers only renames, so one that is held this long was left by a process that died.
_STALE_LOCK_SECONDS = 30.0
_POLL_SECONDS = 0.01


@contextlib.contextmanager
def staged(path: str) -> Iterator[str]:
    """Yields a private local path, and publishes what was written at or beside it unless the block raises.

    Args:
        path: Local path or `tf.io.gfile` URL of a file or directory. Other files in a directory are kept.
    """
    path = path.removeprefix("file://")
    try:
        with _staged_upload(path) if "://" in path else _staged_locally(pathlib.Path(path)) as private:
            yield str(private)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        # Every worker saves, so the user may never have looked at this host.
        cause = (
            f"The disk of the host {socket.gethostname()} is full. Free space there for its copy of this file"
        )
        raise OSError(error.errno, cause, path if "://" in path else os.path.abspath(path)) from error


@contextlib.contextmanager
def _staged_locally(target: pathlib.Path) -> Iterator[pathlib.Path]:
    # An existing directory may be a mount point, or have a read-only parent.
    is_directory = target.is_dir()
    if is_directory:
        target = target.resolve()
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(
        prefix=".staged-", dir=target if is_directory else target.parent
    ) as name:
        private = pathlib.Path(name) / target.name
        yield private
        if not private.is_dir():
            for file in _entries(private.parent):
                file.replace(target.parent / file.name)
            return
        if not is_directory:
            # A new directory appears at once. The rename fails if another worker was first.
            with contextlib.suppress(OSError):
                private.rename(target)
                return
        _merge(private, target)


def _merge(source: pathlib.Path, target: pathlib.Path) -> None:
    # The index and the data of a SavedModel's variables must come from the same worker.
    with _locked(target / ".staged-lock"):
        for entry in _entries(source):
            if entry.is_dir():
                (target / entry.relative_to(source)).mkdir(exist_ok=True)
            else:
                entry.replace(target / entry.relative_to(source))


@contextlib.contextmanager
def _locked(lock: pathlib.Path) -> Iterator[None]:
    deadline = time.monotonic() + _STALE_LOCK_SECONDS
    while time.monotonic() < deadline:
        try:
            lock.mkdir()
            break
        except FileExistsError:
            time.sleep(_POLL_SECONDS)
    try:
        yield
    finally:
        with contextlib.suppress(FileNotFoundError):
            lock.rmdir()


@contextlib.contextmanager
def _staged_upload(url: str) -> Iterator[pathlib.Path]:
    url = url.rstrip("/")
    name = posixpath.basename(url)
    with tempfile.TemporaryDirectory() as directory:
        yield pathlib.Path(directory) / name
        suffix, uploads = f".staged-{uuid.uuid4().hex}", []
        try:
            for entry in _entries(pathlib.Path(directory)):
                target = url.removesuffix(name) + entry.relative_to(directory).as_posix()
                if entry.is_dir():
                    tf.io.gfile.makedirs(target)
                else:
                    uploads.append(target)
                    tf.io.gfile.copy(str(entry), target + suffix)
            while uploads:
                tf.io.gfile.rename(uploads[0] + suffix, uploads[0], overwrite=True)
                del uploads[0]
        finally:
            for target in uploads:
                with contextlib.suppress(tf.errors.OpError):
                    tf.io.gfile.remove(target + suffix)


def _entries(directory: pathlib.Path) -> list[pathlib.Path]:
    """Returns directories first, and the files that readers open first (`saved_model.pb`, shard maps) last."""
    return sorted(
        directory.rglob("*"), key=lambda path: (path.is_file(), path.suffix in (".pb", ".json"), path)
    )
