"""Keeps the model files that the callbacks of a `fit` save, so that a restart finds them as the call had left them.

Later calls may overwrite such a file, and a new host does not have it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import os
import re
import secrets
import tempfile
import threading
import time
import types
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import IO, Any, NamedTuple

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.checkpoint.format.layout import ATTACHED
from tfdist_ext._src.checkpoint.format.saved_state import SavedFile
from tfdist_ext._src.checkpoint.state import file_anchors, python_objects, stale_files
from tfdist_ext._src.checkpoint.tensors import names
from tfdist_ext._src.step.loop.callbacks import nested

# The limit for the newest file of each series, and that for all older ones together.
NEWEST_FILE_BYTES, OLDER_FILES_BYTES = 2 << 30, 64 << 20
_CHUNK_BYTES = 4 << 20
# Weights in other formats are not kept, but a restart reports that they have changed. Writers add the endings.
_OTHER_ENDINGS = ("", ".npy", ".npz", ".index", "/saved_model.pb")
_OTHER_FORMATS = (*_OTHER_ENDINGS[1:], ".pkl", ".pickle", ".joblib", ".weights.json")


class _Copy(NamedTuple):
    stamp: list[int]
    name: str
    content: IO[bytes]


# The files of all calls on a model, from the oldest to the newest. The checkpoints of earlier calls can expire.
_of_model: weakref.WeakKeyDictionary[keras.Model, dict[str, _Copy | None]] = weakref.WeakKeyDictionary()
# Where this process has restored each saved path. Later checkpoints may write there without an anchor.
_restored: dict[str, str] = {}
_running: weakref.WeakKeyDictionary[WrittenFiles, int] = weakref.WeakKeyDictionary()


class WrittenFiles:
    """The model files of one call, and those of the earlier calls on its model.

    Args:
        callbacks: The callbacks of the call, before `on_train_begin`.
    """

    def __init__(self, callbacks: Sequence[keras.callbacks.Callback]) -> None:
        self._callbacks = callbacks
        self._anchors: dict[str, list[str]] = {}
        self._copies: dict[str, _Copy | None] = {}
        self._others: dict[str, list[int] | None] = {}

    def watch(self, model: keras.Model) -> None:
        """Starts to note the files that this thread saves."""
        texts = dict(_texts(nested(self._callbacks)))
        self._anchors = file_anchors.templates({".": ".", **texts})
        others = (file_anchors.absolute(text) + end for text in texts.values() for end in _OTHER_ENDINGS)
        self._others = {
            path: _stamp(path) for path in others if path.endswith(_OTHER_FORMATS) and "://" not in path
        }
        stale_files.release(self._others)
        self._copies = _of_model.setdefault(model, {})
        _install()
        _running[self] = threading.get_ident()

    def close(self) -> None:
        """Stops that. The script repeats its own saves after a restart."""
        _running.pop(self, None)

    def note(self, path: str) -> None:
        """Notes that a file was written."""
        self._copies.pop(path, None)
        self._copies[path] = None

    def capture(self) -> tuple[list[dict[str, Any]], dict[str, IO[bytes]]]:
        """Returns the fields of a `SavedFile` for each file, and the contents to keep, by name."""
        records, series, room = [], set(), OLDER_FILES_BYTES
        for path, copy in reversed(list(self._copies.items())):
            if (stamp := _stamp(path)) is None:
                del self._copies[path]
                continue
            is_older = (key := re.sub(r"[\d.+-]+", "", path)) in series
            series.add(key)
            room -= stamp[0] * is_older
            if room < 0 if is_older else stamp[0] > NEWEST_FILE_BYTES:
                copy = None
            elif copy is None or copy.stamp != stamp:
                copy = _copy_of(path, stamp)
            self._copies[path] = copy
            anchor, fields = file_anchors.describe(path, self._anchors)
            records.append(SavedFile(path, anchor, fields, stamp, copy.name if copy else None))
        for path, before in self._others.items():
            if (stamp := _stamp(path)) not in (None, before):
                records.append(SavedFile(path, "", [], stamp, None))
        contents = {copy.name: copy.content for copy in self._copies.values() if copy}
        return [dataclasses.asdict(record) for record in reversed(records)], contents

    def lacking(self, saved: Sequence[SavedFile]) -> list[str]:
        """Returns the names of the copies that `put_back` needs, because this host has other contents or none."""
        places = ((self._place_of(file), file.copy) for file in saved)
        return [name for path, name in places if path and name and not _has_content(path, name)]

    def _place_of(self, file: SavedFile) -> str | None:
        path = file_anchors.resolve(self._anchors.get(file.anchor, ()), file.fields, file.path)
        return path or _restored.get(file.path)

    def put_back(
        self, saved: Sequence[SavedFile] | None, folder: str, locate: Callable[[str], str], *, warns: bool
    ) -> list[str]:
        """Writes the files of a checkpoint that are missing or have changed, and returns those that stay changed.

        Args:
            saved: Its files; None if its release did not keep any.
            folder: The checkpoint.
            locate: Returns where this process stores the file of a path.
            warns: Whether to report files that cannot be restored.

        Raises:
            CheckpointError: A file cannot be written, or its copy is damaged.
        """
        lost = []
        for file in saved or ():
            path = self._place_of(file)
            stale_files.release([path or file.path])
            if path and file.copy is not None:
                _restore(os.path.join(folder, os.path.basename(file.copy)), locate(path))
                _restored[file.path] = path
            elif _stamp(path := path or file.path) != file.stamp:
                lost.append(path)
                continue
            if path.endswith(_OTHER_FORMATS):
                self._others[path] = None
            else:
                self.note(path)
        changed = [path for path in lost if _stamp(path) is not None]
        if saved is None:
            kind = keras.callbacks.ModelCheckpoint
            lost = [one.filepath for one in nested(self._callbacks) if isinstance(one, kind)]
        if lost and warns:
            logging.warning(
                "This checkpoint cannot restore %s, which its `fit` had saved. If the script needs such a file, give "
                "each call its own paths.",
                names.listing(lost, 3),
            )  # fmt: skip
        return changed


@functools.cache
def _install() -> None:
    for owner, name in (
        (compat.keras_saving, "save_model"),
        (compat.keras_saving, "save_weights_only"),
        (compat.keras_h5_saving, "save_model_to_hdf5"),
    ):
        compat.replace(owner, name, _noting, layer=2)


def _noting(original: Callable[..., Any]) -> Callable[..., Any]:
    def save(model: Any, filepath: Any, *arguments: Any, **keywords: Any) -> Any:
        result = original(model, filepath, *arguments, **keywords)
        for files, thread in list(_running.items()):
            if thread == threading.get_ident() and isinstance(filepath, str | os.PathLike):
                files.note(file_anchors.absolute(os.fspath(filepath)))
        return result

    return save


def _texts(callbacks: Sequence[keras.callbacks.Callback]) -> Iterator[tuple[str, str]]:
    """Yields the possible paths that callbacks hold or that their code uses, with names that outlast a restart."""
    for index, callback in enumerate(callbacks):
        kind = type(callback)
        number = sum(type(one) is kind for one in callbacks[:index])
        held = [one for one in vars(callback).values() if isinstance(one, types.FunctionType)]
        functions = [*python_objects.own_methods(kind), *filter(python_objects.is_own, held)]
        constants = [(one, one) for function in functions for one in function.__code__.co_consts]
        for name, value in [*vars(callback).items(), *python_objects.used_by(functions), *constants]:
            text = os.fspath(value) if isinstance(value, os.PathLike) else value
            if isinstance(text, str) and 1 < len(text) < 4096:
                yield f"{kind.__name__}/{number}/{name}", text


def _stamp(path: str) -> list[int] | None:
    try:
        if "://" not in path:  # TensorFlow rounds the time to seconds.
            local = os.stat(path)
            return [local.st_size, local.st_mtime_ns]
        found = tf.io.gfile.stat(path)
    except (OSError, ValueError, tf.errors.OpError):
        return None
    return [found.length, found.mtime_nsec]


def _digest(path: str, target: Any = None) -> str:
    """Returns the name for the content of a file, which it also writes to `target`."""
    digest = hashlib.sha256()
    with tf.io.gfile.GFile(path, "rb") if "://" in path else open(path, "rb") as source:
        while chunk := source.read(_CHUNK_BYTES):
            digest.update(chunk)
            if target is not None:
                target.write(chunk)
    return ATTACHED + digest.hexdigest()


def _copy_of(path: str, stamp: list[int]) -> _Copy | None:
    """Copies a file at once, because a callback may replace it while the checkpoint is written."""
    if tf.io.gfile.isdir(path):
        return None
    try:
        content = tempfile.TemporaryFile()  # noqa: SIM115 - closed with the last save that holds it
        name = _digest(path, content)
        content.flush()
    except (OSError, tf.errors.OpError) as error:
        message = "Checkpoints do not keep %s, because it cannot be copied to the temporary directory: %s"
        logging.log_first_n(logging.WARNING, message, 1, path, error)
        return None
    return _Copy(stamp, name, content)


def _touch(path: str) -> None:
    """Dates a file as if its call had just saved it, because a script may select its newest file."""
    with contextlib.suppress(OSError):
        os.utime(path, ns=(time.time_ns(),) * 2)


def _has_content(path: str, name: str) -> bool:
    try:
        return _digest(path) == name
    except (OSError, tf.errors.OpError):
        return False


def _restore(source: str, path: str) -> None:
    name, parent = os.path.basename(source), os.path.dirname(path)
    if _has_content(path, name):
        return _touch(path)
    draft = f"{parent}/.staged-{secrets.token_hex(8)}"
    try:
        tf.io.gfile.makedirs(parent)
        with tf.io.gfile.GFile(draft, "wb") as target:
            is_intact = _digest(source, target) == name
        if is_intact:
            _touch(draft)
            tf.io.gfile.rename(draft, path, overwrite=True)
    except (OSError, tf.errors.OpError) as error:
        raise errors.CheckpointError(
            f"{path} cannot be restored from {source}: {error}", path=path
        ) from error
    finally:
        with contextlib.suppress(tf.errors.OpError):
            tf.io.gfile.remove(draft)
    if not is_intact:
        raise errors.CheckpointCorruptError(
            f"{source} is damaged. It holds the version of {path} that the script needs here. Put that version "
            "back, or choose another directory to train from the beginning.",
            path=source,
        )
