"""Makes synchronous workers end together, for schedulers that never restart a task that has exited with 0.

Otherwise a leader that is evicted during its export would restart without its peers, and wait for them in vain.
"""

from __future__ import annotations

import os
import signal
import weakref

from tfdist_ext import errors
from tfdist_ext.cluster import environment, outcome, task_exit
from tfdist_ext.collectives import ProcessGroup

_finalizer: weakref.finalize | None = None


def end_together(group: ProcessGroup) -> None:
    """Makes a successful exit wait for the workers of the latest group, if TFDIST_EXT_END_TOGETHER asks for it."""
    global _finalizer
    if _finalizer is not None:
        _finalizer.detach()
    if environment.ends_together():
        # Finalizers run after the program's exit handlers, and this one before the group closes.
        _finalizer = weakref.finalize(group, _wait, group, os.getpid())


def _wait(group: ProcessGroup, process_id: int) -> None:
    if os.getpid() != process_id or task_exit.code():
        return
    try:
        group.barrier("exit", "exit", outcome.LONGEST_EXPORT_SECONDS)
    except errors.CollectiveError as error:
        task_exit.exit_for_lost_peer(error.task or "A worker")
    # The others are exiting with 0, so a restart of this worker could not succeed.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
