"""Makes the downloads of Keras and KerasHub safe for tasks that share a file system.

One process downloads or unpacks while the others wait for its lock, and files appear under their names only when they
are complete. Tasks do not communicate, so any of them can download, before or after it has a strategy.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import hashlib
import os
import pathlib
import secrets
import shutil
import sys
from collections.abc import Callable
from typing import Any

from tfdist_ext._src.base import after_import
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.discovery import launchers, slurm
from tfdist_ext._src.cluster.host.file_locks import locked

_Function = Callable[..., Any]


def install_in_a_cluster() -> None:
    """Calls `install` if the environment makes this process one task of a cluster."""
    if environment.tf_config() is not None or launchers.several_ranks() or slurm.is_several_tasks():
        install()


@functools.cache
def install() -> None:
    """Wraps the functions in each library when it is imported. Imports none of them."""
    after_import.call("keras", _wrap_keras)
    after_import.call("kagglehub", _wrap_kaggle)
    after_import.call("keras_hub.src.utils.preset_utils", _wrap_keras_hub)


def _wrap(module: Any, name: str, make: Callable[[_Function], _Function]) -> None:
    if name in vars(module):
        setattr(module, name, functools.wraps(vars(module)[name])(make(vars(module)[name])))


def _wrap_keras(keras: Any) -> None:
    # Many modules have their own reference to `get_file`, so the functions that it calls are wrapped instead.
    module = sys.modules[keras.utils.get_file.__module__]
    _wrap(module, "urlretrieve", _downloading_once)
    _wrap(module, "extract_archive", _extracting_once)


def _beside(path: str, suffix: str) -> str:
    directory, name = os.path.split(os.path.abspath(path))
    return os.path.join(directory, f".{name[:128]}.{suffix}")


def _version_of(path: str) -> tuple[int, int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


def _draft_of(path: str, is_locked: bool) -> str:
    """With the lock, the name is fixed, so that the next process cleans up after one that was killed."""
    return _beside(path, "partial" if is_locked else f"partial-{secrets.token_hex(8)}")


def _downloading_once(original: _Function) -> _Function:
    def urlretrieve(url: str, filename: str, *args: Any, **kwargs: Any) -> None:
        before = _version_of(filename)
        with locked(_beside(filename, "lock")) as is_locked:
            if _version_of(filename) not in (before, None):
                return
            draft = _draft_of(filename, is_locked)
            try:
                original(url, draft, *args, **kwargs)
                os.replace(draft, filename)
            finally:
                if os.path.exists(draft):
                    os.unlink(draft)

    return urlretrieve


def _extracting_once(original: _Function) -> _Function:
    """Keras unpacks an archive in every call, which would truncate the files that another task is reading."""

    def extract_archive(file_path: Any, path: Any = ".", archive_format: Any = "auto") -> bool:
        archive, target = os.fspath(file_path), os.path.realpath(path)
        record = pathlib.Path(_beside(target, "extracted"))
        with locked(_beside(target, "lock")) as is_locked:
            with contextlib.suppress(OSError):
                if record.read_text() == _state_of(archive, target):
                    return True
            draft = _draft_of(target, is_locked)
            _remove(draft)
            try:
                if not original(archive, draft, archive_format):
                    return False
                _move_into(draft, target)
            finally:
                _remove(draft)
            record.write_text(_state_of(archive, target))
        return True

    return extract_archive


def _state_of(archive: str, directory: str) -> str:
    """Returns a digest that changes when the archive is replaced, or a script changes the unpacked files."""
    digest = hashlib.blake2b(repr(_version_of(archive)).encode(), digest_size=16)
    for parent, _, names in sorted(os.walk(directory)):
        versions = [(name, _version_of(os.path.join(parent, name))) for name in sorted(names)]
        digest.update(ascii((os.path.relpath(parent, directory), versions)).encode())
    return digest.hexdigest()


def _remove(directory: str) -> None:
    if os.path.exists(directory):
        shutil.rmtree(directory, ignore_errors=True)


def _move_into(source: str, target: str) -> None:
    """Replaces the files of `target` one by one, and keeps those that `source` lacks."""
    if os.path.isdir(source) and not os.path.islink(source) and os.path.isdir(target):
        for name in os.listdir(source):
            _move_into(os.path.join(source, name), os.path.join(target, name))
    elif os.path.lexists(source):  # An empty archive creates nothing.
        try:
            os.replace(source, target)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            shutil.move(source, target)  # The directory is a mount point.


def _hub_lock(directory: str, *names: object) -> str:
    return os.path.join(
        directory, f".{hashlib.blake2b(ascii(names).encode(), digest_size=8).hexdigest()}.lock"
    )


def _wrap_kaggle(kagglehub: Any) -> None:
    """KaggleHub marks complete files and resumes the others, so a lock is all that it lacks."""

    def locking(original: _Function) -> _Function:
        def download(handle: str, *args: Any, **kwargs: Any) -> Any:
            with locked(_hub_lock(kagglehub.config.get_cache_folder(), handle)):
                return original(handle, *args, **kwargs)

        return download

    _wrap(kagglehub, "model_download", locking)
    _wrap(kagglehub, "dataset_download", locking)


def _wrap_keras_hub(presets: Any) -> None:
    """Covers presets at `gs://` and similar URLs. The Hugging Face client has its own locks."""

    def locking(original: _Function) -> _Function:
        def copy(preset: str, path: str) -> str:
            home = environment.keras_home()
            with locked(lock := _hub_lock(home, preset, path)) as is_locked:
                if is_locked and os.path.getsize(lock):
                    os.unlink(original(preset, path))  # The last holder was killed while it copied.
                if is_locked:
                    pathlib.Path(lock).write_text("copying")
                return original(preset, path)

        return copy

    _wrap(presets, "tf_copy_gfile_to_cache", locking)
