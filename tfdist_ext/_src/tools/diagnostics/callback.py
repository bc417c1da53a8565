"""Records a run without `tfdist-ext run --report`."""

from __future__ import annotations

import pathlib

import keras

from tfdist_ext._src.cluster.run_records.recording.listener import LISTENER
from tfdist_ext._src.cluster.run_records.recording.run_record import RunRecord


class RunRecorder(keras.callbacks.Callback):
    """Records the step times of `fit` for `tfdist-ext report`, TensorBoard and Perfetto.

    Runs on: every worker, with the same directory if they share a file system; with parameter servers, the chief.
    Training never waits for the disk: records that cannot be written in time are dropped and counted.

    Args:
        directory: Run directory; created if it does not exist.
        tensorboard: Whether to write scalars for TensorBoard too, to `directory/tensorboard`.

    Example:
        >>> model.fit(data, callbacks=[RunRecorder("run")])                                   # doctest: +SKIP
    """

    def __init__(self, directory: str | pathlib.Path, tensorboard: bool = True):
        super().__init__()
        self._directory, self._tensorboard = directory, tensorboard
        self._record: RunRecord | None = None

    def on_train_begin(self, logs=None):
        """Starts recording."""
        del logs
        task = str((LISTENER.about or {}).get("task", "worker:0"))
        self._record = RunRecord(LISTENER, self._directory, task, self._tensorboard)

    def on_train_end(self, logs=None):
        """Flushes the remaining records."""
        del logs
        if self._record is not None:
            self._record.close()
            self._record = None
