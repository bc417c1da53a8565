"""What does a process write down of a run?"""

from __future__ import annotations

import os
import pathlib
import platform
import sys
from typing import Any

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.run_records.recording.files import FORMAT, LinesFile
from tfdist_ext._src.cluster.run_records.recording.scalars import ScalarFiles, can_write_scalars
from tfdist_ext._src.cluster.run_records.recording.writer import BackgroundWriter


class RunRecord:
    """Writes the records of this process into a folder until it is closed.

    Args:
        listener: The `Listener` of this process.
        directory: Folder of the run, the same for all tasks if they share a file system.
        task: Name of this process.
        tensorboard: Whether to write scalars for TensorBoard too.
    """

    def __init__(self, listener: Any, directory: str | pathlib.Path, task: str, tensorboard: bool = True):
        self._listener = listener

        def make_sinks():
            lines = LinesFile(directory, task)
            return [lines, ScalarFiles(directory)] if tensorboard and can_write_scalars() else [lines]

        self._writer = BackgroundWriter(make_sinks)
        self._writer.put(
            {
                "kind": "process",
                "format": FORMAT,
                "task": task,
                "host": platform.node(),
                "process": os.getpid(),
                "program": pathlib.Path(sys.argv[0]).name,
                "restarts": environment.restart_count(),
                "python": platform.python_version(),
            }
        )
        if self._listener.about is not None:
            self._writer.put({"kind": "strategy_made", **self._listener.about})
        self._listener.add_receiver(self._writer.put)

    def close(self) -> None:
        """Writes the rest, for a bounded time."""
        self._listener.remove_receiver(self._writer.put)
        self._writer.put({"kind": "ended", "not_written": self._writer.num_dropped})
        self._writer.close()
