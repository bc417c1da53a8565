"""Records on shared storage that a parameter server job or an elastic job has finished.

A restarted task cannot distinguish a finished chief from a late one over the network. Manifests therefore set
TFDIST_EXT_COMPLETION_FILE to `DIR/ID`, where `DIR` belongs to the job, and `ID` survives a task's restart but is new
in each submission. Serving tasks create `DIR/ID.running`, and a chief that finishes removes the suffix from all such
files. Tasks need not share an ID: on Kubernetes, each task type knows only the UID of its own Job.
"""

from __future__ import annotations

import contextlib
import os
import pathlib

from absl import logging

from tfdist_ext._src.cluster import environment

COMPLETION_FILE = "TFDIST_EXT_COMPLETION_FILE"
_RUNNING = ".running"


def register() -> None:
    """Asks the chief to record the job's completion for this task.

    Runs on: ps and workers.
    """
    if (path := _path()) is None or is_finished():
        return
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.with_name(path.name + _RUNNING).touch()
    except OSError as error:
        _warn(error)


def mark_finished() -> None:
    """Records the job's completion for all registered tasks.

    Runs on: chief, or any elastic worker.
    """
    if (path := _path()) is None:
        return
    try:
        for running in list(path.parent.glob(f"*{_RUNNING}")):
            with contextlib.suppress(FileNotFoundError):  # Another elastic worker was faster.
                running.replace(running.with_suffix(""))
    except OSError as error:
        _warn(error)


def is_finished() -> bool:
    """Returns whether the chief of this task's job has finished."""
    return (path := _path()) is not None and os.path.isfile(path)


def _path() -> pathlib.Path | None:
    value = environment.variable(COMPLETION_FILE) or ""
    # An empty ID would be the same in every submission.
    return pathlib.Path(value) if os.path.basename(value) else None


def _warn(error: OSError) -> None:
    logging.warning(
        "Cannot write %s: %s. Training is not affected, but a task that restarts after the job has finished will "
        "wait for the chief until it times out.",
        COMPLETION_FILE,
        error,
    )
