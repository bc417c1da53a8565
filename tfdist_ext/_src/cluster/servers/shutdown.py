"""How do the ps and workers learn that the chief has ended well, or failed?"""

from __future__ import annotations

import dataclasses
import queue
import threading
import time
from collections.abc import Callable, Sequence

from tfdist_ext._src.base import process_exit
from tfdist_ext._src.base.daemon_threads import DaemonThread
from tfdist_ext._src.cluster.lifecycle import completion, outcome
from tfdist_ext._src.cluster.servers.control import ShutdownNotice, call, shutdown_text
from tfdist_ext._src.cluster.servers.in_process import runs_in_this_process
from tfdist_ext._src.cluster.servers.reachability import listening, to_standard_error
from tfdist_ext._src.cluster.specification import ClusterSpecification, Task

DEADLINE_SECONDS = 5.0
_MAX_THREADS = 32
_PROBE_SECONDS = 1.0
_BETWEEN_SECONDS = 0.1

# Held while the one hook at the end of this process is made.
_lock = threading.Lock()
_teller: ShutdownTeller | None = None


def tell_of_shutdown_at_exit(
    specification: ClusterSpecification, tasks: Sequence[Task] | None = None
) -> None:
    """Lets the ps and workers know when this process ends, and whether an uncaught exception ends it.

    Runs on: chief, once connected. Further calls only add tasks, and in-process clusters need no notification. A
    task that cannot be notified within 5 seconds detects the exit itself; see `serve_until_chief_ends`.

    Args:
        specification: The cluster.
        tasks: Tasks to notify; None means all ps and workers.

    Raises:
        ClusterSpecError: One of `tasks` is not in the cluster.
    """
    global _teller
    if runs_in_this_process(specification):
        return
    if tasks is None:
        tasks = [task for task, _ in specification.members if task.type in ("ps", "worker")]
    addresses = {task: specification.address_of(task) for task in tasks}
    with _lock:
        if _teller is None:
            _teller = ShutdownTeller(_tell)
            process_exit.observe_system_exit()
            process_exit.register(process_exit.Stage.NOTIFY_PEERS, _teller.say)
        _teller.add(addresses)


def say_at_exit(notice: ShutdownNotice) -> None:
    """Chooses what the ps and workers are told when this process ends, unless an uncaught exception ends it.

    Runs on: chief. Does nothing where nobody is to be told.

    Args:
        notice: The last word.
    """
    if _teller is not None:
        _teller.notice = notice


def notice_for_exit(notice: ShutdownNotice, code: int) -> ShutdownNotice:
    """Returns what the tasks are told about a chief that has chosen `notice` and exits with `code`."""
    kind = outcome.exit_of(code)
    if kind is outcome.Exit.SUCCESS or notice.stopped:
        return notice
    if kind is outcome.Exit.PREEMPTION or code == outcome.INTERRUPTED:
        return ShutdownNotice(stopped=True, interrupted=code == outcome.INTERRUPTED)
    notice = notice if notice.failed else ShutdownNotice(failed=True, reason=f"exit code {code}")
    return dataclasses.replace(notice, lost_peer=kind is outcome.Exit.LOST_PEER)


class ShutdownTeller:
    """Tells tasks notice, all at the same time and in bounded time.

    The threads are started before they are needed, because Python starts none at its exit; they are daemons,
    because one that talks to a task that hangs must not keep the process.

    Args:
        tell: Tells one task at its address, before a time on the monotonic clock; returns whether it worked.

    Attributes:
        notice: What they are told.
    """

    def __init__(self, tell: Callable[[Task, str, ShutdownNotice, float], bool]):
        self._tell = tell
        self.notice = ShutdownNotice()
        self._addresses: dict[Task, str] = {}
        self._work: queue.SimpleQueue[tuple[Task, float]] = queue.SimpleQueue()
        self._done: queue.SimpleQueue[tuple[Task, bool]] = queue.SimpleQueue()
        self._num_threads = 0

    def add(self, addresses: dict[Task, str]) -> None:
        """Adds tasks to tell.

        Args:
            addresses: The tasks and where they are.
        """
        self._addresses.update(addresses)
        while self._num_threads < min(_MAX_THREADS, len(self._addresses)):
            self._num_threads += 1
            DaemonThread(target=self._serve, name="tfdist_ext-shutdown").start()

    def say(self, deadline_seconds: float = DEADLINE_SECONDS) -> None:
        """Tells all tasks.

        Args:
            deadline_seconds: How long at most.
        """
        if (error := process_exit.uncaught_error()) is not None:
            self.notice = ShutdownNotice(failed=True, reason=f"{type(error).__name__}: {error}")
        self.notice = notice_for_exit(self.notice, process_exit.code())
        if not (self.notice.failed or self.notice.stopped):
            completion.mark_finished()
        deadline = time.monotonic() + deadline_seconds
        untold = dict(self._addresses)
        for task in untold:
            self._work.put((task, deadline))
        for _ in range(len(untold)):
            try:
                task, told = self._done.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                break
            if told:
                del untold[task]
        if untold:
            names = ", ".join(map(str, untold))
            to_standard_error(
                f"no shutdown notice reached {names}; tasks that are still running will exit on their own"
            )

    def _serve(self) -> None:
        while True:
            task, deadline = self._work.get()
            self._done.put((task, self._tell(task, self._addresses[task], self.notice, deadline)))


def _tell(task: Task, address: str, notice: ShutdownNotice, deadline: float) -> bool:
    """Tells one task; a dead one costs nothing, one that hangs its thread."""
    import tensorflow as tf

    text = shutdown_text(notice)
    while time.monotonic() < deadline and listening(address, _PROBE_SECONDS):
        try:
            call(task, text)
            return True
        except tf.errors.InvalidArgumentError:
            # It knows neither the function nor this chief: another kind of server, or one that was started again
            # and never connected to.
            return False
        except (tf.errors.OpError, ValueError):
            # Its answer may have been lost on the way; to hear it twice does no harm.
            time.sleep(_BETWEEN_SECONDS)
    return False
