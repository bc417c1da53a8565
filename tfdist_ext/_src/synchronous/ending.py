"""Makes synchronous workers end together, for schedulers that restart single tasks and never stop the others.

Otherwise a leader that is evicted during its export would restart without its peers, which have exited with 0. And the
restarted peers of a worker whose program hangs would wait for it in vain.
"""

from __future__ import annotations

import signal
import threading

from tfdist_ext._src.base import errors, process_exit
from tfdist_ext._src.base.daemon_threads import DaemonThread
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.lifecycle import outcome, task_exit
from tfdist_ext._src.collectives.process_group import ProcessGroup

# How long a program may outlive a peer, for example to complete a checkpoint or to create a new strategy.
PATIENCE_SECONDS = 300.0
_POLL_SECONDS = 1.0

_latest: _Ending | None = None


def end_together(group: ProcessGroup) -> None:
    """Ties the end of this process to the workers of its latest group, if TFDIST_EXT_END_TOGETHER asks for it."""
    global _latest
    if _latest is not None:
        _latest.cancel()
    _latest = _Ending(group) if environment.ends_together() else None
    process_exit.register(process_exit.Stage.AWAIT_PEERS, _wait_at_exit)


def _wait_at_exit() -> None:
    if _latest is not None:
        _latest.wait_at_exit()


class _Ending:
    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._is_over = threading.Event()
        DaemonThread(target=self._watch, name="tfdist_ext-ending").start()

    def cancel(self) -> None:
        self._is_over.set()

    def _watch(self) -> None:
        while not self._is_over.wait(_POLL_SECONDS):
            failure = self._group.last_failure
            lost = [failure.task] if isinstance(failure, errors.PeerLostError) else self._group.departed_tasks
            if lost and not self._is_over.wait(PATIENCE_SECONDS):
                process_exit.exit_now(task_exit.report_lost_peer(lost[0]))

    def wait_at_exit(self) -> None:
        self.cancel()
        if process_exit.code():
            return
        try:
            self._group.barrier("exit", "exit", outcome.LONGEST_EXPORT_SECONDS)
        except errors.CollectiveError as error:
            process_exit.set_code(task_exit.report_lost_peer(error.task or "A worker"))
            return
        # The others are exiting with 0, so a restart of this worker could not succeed.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
