"""What does TensorBoard show of a run?

For each task how many seconds of a second each phase takes, and rows a second; with the number of the step.
"""

from __future__ import annotations

import importlib.util
import pathlib
from collections.abc import Iterator, Sequence
from typing import Any

from absl import logging

from tfdist_ext._src.cluster.run_records.recording.windows import Record


def can_write_scalars() -> bool:
    """Returns whether TensorBoard is installed, without which TensorFlow writes no scalars; says so if it is not."""
    if importlib.util.find_spec("tensorboard") is not None:
        return True
    logging.info("TensorBoard is not installed, so no scalars are written. Run `pip install tensorboard`.")
    return False


class ScalarFiles:
    """A `writer.Sink` of TensorBoard's event files, in `DIR/tensorboard/TASK`.

    Args:
        directory: Folder of the run.
    """

    def __init__(self, directory: str | pathlib.Path):
        # Imported here: on the thread that writes, in a process that has it already.
        import tensorflow as tf

        self._tf = tf
        self._folder = pathlib.Path(directory, "tensorboard")
        self._writers: dict[str, Any] = {}

    def write(self, records: Sequence[Record]) -> None:
        """See `writer.Sink`."""
        for record in records:
            if record["kind"] not in ("steps", "pushes"):
                continue
            with self._tf.init_scope(), self._writer(record["task"]).as_default():
                for name, value in scalars_of(record):
                    self._tf.summary.scalar(name, value, step=record["last"])

    def close(self) -> None:
        """See `writer.Sink`."""
        for writer in self._writers.values():
            writer.close()

    def _writer(self, task: str) -> Any:
        if task not in self._writers:
            folder = self._folder / task.replace(":", "-")
            self._writers[task] = self._tf.summary.create_file_writer(str(folder))
        return self._writers[task]


def scalars_of(record: Record) -> Iterator[tuple[str, float]]:
    """Yields names and values of what one record shows.

    Example:
        >>> record = {"began": 0.0, "ended": 2.0, "count": 4, "rows": 128, "seconds": {"compute": 1.0}}
        >>> dict(scalars_of(record))
        {'time/compute_ms': 250.0, 'speed/rows_per_second': 64.0, 'speed/step_ms': 500.0}
    """
    for phase, seconds in record["seconds"].items():
        yield f"time/{phase}_ms", 1e3 * seconds / record["count"]
    length = max(record["ended"] - record["began"], 1e-9)
    yield "speed/rows_per_second", record["rows"] / length
    yield "speed/step_ms", 1e3 * length / record["count"]
