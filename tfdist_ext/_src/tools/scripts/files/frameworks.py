"""The handlers of the functions with which TensorFlow and Keras use files."""

from __future__ import annotations

import functools
import os
import types
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.tools.scripts.files import interception, operations, paths
from tfdist_ext._src.tools.scripts.files.handlers import (
    changes,
    fills,
    locates,
    moves,
    opens,
    queries,
    reads_later,
)
from tfdist_ext._src.tools.scripts.files.interception import Call, Handler
from tfdist_ext._src.tools.scripts.files.opening import Access, open_file
from tfdist_ext._src.tools.scripts.files.operations import Change
from tfdist_ext._src.tools.scripts.files.view import Role, observing

_PATH = "0 path"
# Encloses the staging of saves.
_LAYER = 1


@functools.cache
def install() -> None:
    """Intercepts the functions."""
    native = {
        "FileExists": queries(_PATH),
        "IsDirectory": queries(_PATH),
        "Stat": _stat,
        "GetChildren": _list,
        "GetMatchingFiles": queries(_PATH),
        "BufferedInputStream": opens(_PATH, Access.READ),
        "WritableFile": opens(_PATH, mode="1 mode"),
        "CreateDir": changes(_PATH, Change.DIRECTORY),
        "RecursivelyCreateDir": changes(_PATH, Change.DIRECTORY),
        "DeleteFile": changes(_PATH, Change.REMOVE),
        "DeleteRecursively": changes(_PATH, Change.REMOVE),
        "RenameFile": moves(),
        "CopyFile": _copy,
    }
    compat.wrap_gfile({name: _wrapping(handler) for name, handler in native.items()})
    for owner, name, handler in (
        (compat.file_operations, "write_file", _eagerly("0 filename", opens("0 filename"))),
        (compat.file_operations, "read_file", _eagerly("0 filename", opens("0 filename", Access.READ))),
        (tf.io, "write_file", _eagerly("0 filename", opens("0 filename"))),
        (tf.io.TFRecordWriter, "__init__", opens("1 path")),
        (compat.summary_operations, "create_summary_file_writer", _eagerly("1 logdir", _summaries)),
        (compat.CheckpointSaver, "save", _eagerly("1 file_prefix", _save_checkpoint)),
        (tf.train.Checkpoint, "read", _reentrant("1 save_path")),
        (tf.data.Dataset, "save", _eagerly("1 path", changes("1 path", Change.CREATE))),
        (tf.data.Dataset, "cache", locates("1 filename")),
        (tf.data.TFRecordDataset, "__init__", reads_later("1 filenames")),
        (tf.data.TextLineDataset, "__init__", reads_later("1 filenames")),
        (compat.keras_saving, "save_model", fills("1 filepath")),
        (compat.keras_saving, "save_weights_only", fills("1 filepath")),
        (compat.keras_h5_saving, "save_model_to_hdf5", fills("1 filepath")),
        (compat.keras_files, "urlretrieve", fills("1 filename")),
        (compat.keras_files, "extract_archive", fills("1 path", ".")),
    ):
        compat.replace(owner, name, _wrapping(handler), layer=_LAYER)


def _wrapping(handler: Handler) -> interception.Function:
    return functools.partial(interception.intercepted, handler=handler)


def _eagerly(parameter: str, handler: Handler) -> Handler:
    def handle(call: Call) -> Any:
        if not tf.executing_eagerly():
            return call.run()
        given = call.get(parameter)
        return handler(call.with_(parameter, given.numpy() if tf.is_tensor(given) else given))

    return handle


def _reentrant(parameter: str) -> Handler:
    def handle(call: Call) -> Any:
        present = call.place(parameter).present
        with observing(True):
            return call.on(parameter)(present)

    return handle


def _stat(call: Call) -> Any:
    def run(path: Any) -> dict[str, int]:
        found = call.original(path)
        return {"length": found.length, "mtime_nsec": found.mtime_nsec, "is_directory": found.is_directory}

    return types.SimpleNamespace(**operations.query(call.view, call.place(_PATH, is_query=True), run))


def _list(call: Call) -> list[str]:
    place = call.place(_PATH, is_query=True)
    entries = operations.listing(call.view, place, lambda path: [[name] for name in call.original(path)])
    return [name for (name,) in entries]


def _copy(call: Call) -> None:
    def run(source: Any) -> None:
        changes("1 target", Change.CREATE)(call.with_(_PATH, source))

    open_file(call.view, call.place(_PATH), Access.READ, run)


def _summaries(call: Call) -> Any:
    """A writer outlives the turn, and creates its file again if that is removed."""
    place = call.place("1 logdir")
    if place.role is Role.REPEATING:
        return call.on("1 logdir")(operations.sink(call.view, place.path, "summaries"))
    if place.role is Role.FIRST:
        call.view.recorder.changed(place.path, is_tree=True)
    return call.run()


def _save_checkpoint(call: Call) -> Any:
    """Every worker saves, because reading a variable can be a collective."""
    view, place = call.view, call.place("1 file_prefix")
    is_discarded = place.role is Role.REPEATING and not view.overlay.covers(place.path)
    prefix = f"{view.scratch.directory(view.scratch.new_name())}/unused" if is_discarded else place.present
    try:
        with tf.device("CPU:0"):
            tensor = tf.constant(prefix)
        return call.on("1 file_prefix")(tensor)
    finally:
        if is_discarded:
            paths.discard(os.path.dirname(prefix))
        elif place.role is Role.FIRST:
            view.recorder.changed(os.path.dirname(place.path), is_tree=True)
