"""Continues the CSV logs of releases up to 0.6.0, in which `UpdateLogs` has three more columns."""

from __future__ import annotations

import contextlib
import csv
from collections.abc import Iterator

import keras
import tensorflow as tf

from tfdist_ext._src.step.loop.callbacks import nested
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage


class StoredColumns(Participant):
    """Makes `CSVLogger(append=True)` follow the header of such a file. Keras would shift the values."""

    stage = Stage.OUTPUT

    def __init__(self, loop: Loop):
        self._loop = loop

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int, logs: Logs) -> Iterator[None]:
        """See `Participant`."""
        for logger in nested([self._loop.callbacks]):
            if (
                isinstance(logger, keras.callbacks.CSVLogger)
                and logger.keys is None
                and not logger.append_header
            ):
                with tf.io.gfile.GFile(logger.filename, "r") as file:
                    header = next(csv.reader([file.readline()], delimiter=logger.sep))
                if "applied_sets" in header:
                    logger.keys = header[1:]
        yield
