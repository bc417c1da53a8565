"""The files through which a launcher and one elastic worker on its host communicate."""

from __future__ import annotations

import pathlib
import time

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.lifecycle import completion, elastic_launch

_STARTED_AT = time.time()


class TaskFiles:
    """Lets a worker announce its recovery mode, and tells it when the job has finished.

    Args:
        folder: A directory for this worker alone; it is created.
        started_at: When the launcher started, in Unix seconds.
    """

    def __init__(self, folder: pathlib.Path, started_at: float = _STARTED_AT):
        folder.mkdir(parents=True, exist_ok=True)
        self._mode, self._finished = folder / "mode", folder / "finished"
        (folder / elastic_launch.START_FILE).write_text(str(started_at))

    def variables(self) -> dict[str, str]:
        """Returns the environment variables that name the files."""
        return {
            environment.ELASTIC_MODE_FILE: str(self._mode),
            completion.COMPLETION_FILE: str(self._finished),
        }

    def reset(self) -> None:
        """Removes what an earlier process of the worker wrote."""
        self._mode.unlink(missing_ok=True)
        self._finished.unlink(missing_ok=True)

    def mode(self) -> str | None:
        """Returns the worker's announcement, or None while it is starting; see `elastic_launch`."""
        return elastic_launch.announced(self._mode)

    def mark_finished(self) -> None:
        """Makes the worker exit with 0 if it is waiting to join."""
        self._finished.touch()
