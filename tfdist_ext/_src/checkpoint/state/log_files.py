"""Continues the files of `CSVLogger` callbacks when `fit` resumes or another worker starts to write them.

On a worker that is not the writer, `filename` is a private file during `fit`, so these functions are safe everywhere.
"""

from __future__ import annotations

import contextlib
import csv
import io
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.inputs import fingerprints

_KEPT_BYTES = 1 << 20


def positions(
    callbacks: Sequence[keras.callbacks.Callback], locate: Callable[[str], str] = str
) -> dict[str, Any]:
    """Returns the size, fingerprint, columns and, if it is small, the content of each log file by name."""
    found = {}
    for logger in _loggers(callbacks):
        content = read(locate(logger.filename))
        found[logger.filename] = [len(content), fingerprints.of_bytes(content), logger.keys]
        found[logger.filename] += [content] * (0 < len(content) <= _KEPT_BYTES)
    return found


@contextlib.contextmanager
def resuming(
    callbacks: Sequence[keras.callbacks.Callback],
    saved: dict[str, Any] | None,
    *,
    rewinds: bool,
    locate: Callable[[str], str] = str,
) -> Iterator[None]:
    """Keeps the log files through the `on_train_begin` calls of a `fit` that resumes or is skipped.

    Args:
        callbacks: The callbacks of the `fit`.
        saved: The `positions` in the checkpoint, or None if it has none.
        rewinds: Whether to remove the rows that were appended after the checkpoint. A logger that does not append
            always gets its saved content back, and one that does keeps a file with other content.
        locate: Returns where this process stores the file of a path.
    """
    with contextlib.ExitStack() as stack:
        for logger in _loggers(callbacks):
            stack.enter_context(compat.replaced(logger, append=True))
        yield
    # A name that contains the time differs after a restart, so renamed files are matched by their order.
    names = dict.fromkeys(logger.filename for logger in _loggers(callbacks))
    if saved and len(saved) == len(names):
        renamed = (position for name, position in saved.items() if name not in names)
        saved = {name: saved[name] if name in saved else next(renamed) for name in names}
    for logger in filter(is_open, _loggers(callbacks)):
        logger.csv_file.close()
        position, path = (saved or {}).get(logger.filename), locate(logger.filename)
        if position:
            size, fingerprint, keys, *kept = position
            content, logger.keys = read(path), keys if rewinds else logger.keys
            if kept and content != kept[0] and (not logger.append or kept[0].startswith(content)):
                write(path, kept[0])
            elif rewinds and len(content) > size and fingerprints.of_bytes(content[:size]) == fingerprint:
                write(path, content[:size])
        with compat.replaced(logger, filename=path):
            reopen(logger)


def is_open(logger: keras.callbacks.CSVLogger) -> bool:
    """Returns whether a logger is between its `on_train_begin` and `on_train_end`."""
    file = logger.csv_file
    return file is not None and not (isinstance(file, io.IOBase) and file.closed)


def reopen(logger: keras.callbacks.CSVLogger) -> None:
    """Makes a logger append to the file that `filename` now names, with a header only if the file is empty."""
    logger.csv_file.close()
    text = io.StringIO(read(logger.filename).decode(errors="replace"), newline="")
    header = next(csv.reader(text, delimiter=logger.sep), None)
    logger.csv_file, logger.writer = compat.keras_files.File(logger.filename, "a"), None
    # Without `append`, Keras never resets `append_header`, and the next `fit` needs it. An existing writer omits it.
    logger.append_header = not (logger.append and header)
    if header and not logger.append:
        logger.keys = header[1:]
        logger.writer = csv.DictWriter(logger.csv_file, ["epoch", *logger.keys], delimiter=logger.sep)


def read(path: str) -> bytes:
    """Returns the content of a file, which is empty if the file is missing or is a device or pipe."""
    if not (compat.keras_files.exists(path) if "://" in path else os.path.isfile(path)):
        return b""
    with compat.keras_files.File(path, "rb") as file:
        return file.read()


def write(path: str, content: bytes, mode: str = "wb") -> None:
    """Writes to a local or remote file."""
    with compat.keras_files.File(path, mode) as file:
        file.write(content)


def _loggers(callbacks: Sequence[keras.callbacks.Callback]) -> list[keras.callbacks.CSVLogger]:
    return [callback for callback in callbacks if isinstance(callback, keras.callbacks.CSVLogger)]
