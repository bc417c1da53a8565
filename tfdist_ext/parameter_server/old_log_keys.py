"""Keeps the deprecated keys of `UpdateLogs` out of the progress bar, and in step with existing CSV files."""

from __future__ import annotations

import contextlib
import csv
from collections.abc import Callable, Iterator

import keras
import tensorflow as tf

from tfdist_ext import compat, deprecated
from tfdist_ext.loop.callbacks import nested
from tfdist_ext.loop.loop import Loop
from tfdist_ext.loop.participant import Logs, Participant, Stage


class OldLogKeys(Participant):
    """Adapts `ProgbarLogger` and `CSVLogger` at the end of each epoch."""

    stage = Stage.OUTPUT

    def __init__(self, loop: Loop):
        self._loop = loop

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int, logs: Logs) -> Iterator[None]:
        """See `Participant`."""
        with contextlib.ExitStack() as stack:
            for callback in nested([self._loop.callbacks]):
                if type(callback) is keras.callbacks.ProgbarLogger:
                    stack.enter_context(
                        compat.replaced(callback, on_epoch_end=_hiding(callback.on_epoch_end))
                    )
                elif isinstance(callback, keras.callbacks.CSVLogger):
                    _keep_columns(callback)
            yield


def _hiding(show: Callable[[int, Logs], None]) -> Callable[[int, Logs], None]:
    return lambda epoch, logs: show(epoch, logs and deprecated.without_old_log_keys(logs))


def _keep_columns(logger: keras.callbacks.CSVLogger) -> None:
    """Makes appended rows match a header that has only the old or only the new keys."""
    if logger.keys is None and not logger.append_header:
        with tf.io.gfile.GFile(logger.filename, "r") as file:
            header = next(csv.reader([file.readline()], delimiter=logger.sep))
        if {*deprecated.LOG_KEYS, *deprecated.LOG_KEYS.values()}.intersection(header):
            logger.keys = header[1:]
