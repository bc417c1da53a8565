"""Lets the chief learn that a ps has received SIGTERM or Ctrl-C, in time to save.

TensorFlow's servers cannot call the chief, so it polls each ps once a checkpoint manager needs to know. From then on,
SIGTERM ends a ps only together with the chief, and so does Ctrl-C during training. For workers, see
`parameter_server.engine.departures`.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from tfdist_ext._src.base import process_exit
from tfdist_ext._src.base.daemon_threads import DaemonThread
from tfdist_ext._src.cluster.servers.control import ShutdownNotice, ask_about_stop, release
from tfdist_ext._src.cluster.servers.in_process import runs_in_this_process
from tfdist_ext._src.cluster.servers.shutdown import say_at_exit
from tfdist_ext._src.cluster.specification import ClusterSpecification, Task

_BETWEEN_SECONDS = 0.5
# With many tasks the chief would do little else.
_BETWEEN_SECONDS_PER_TASK = 0.01
_AFTER_A_FAILURE_SECONDS = 2.0

# Held while the one watch of this process is made.
_lock = threading.Lock()
_watch: StopWatch | None = None


class StopNote:
    """SIGTERM and the first Ctrl-C at a task that serves.

    Args:
        wake: Called when the signal has come, in the main thread.

    Attributes:
        signum: The signal that has come, or 0. SIGTERM takes precedence.
    """

    def __init__(self, wake: Callable[[], None]):
        self.signum = 0
        self._wake = wake
        self._previous: dict[int, Any] = {}

    def hold(self, *signums: int) -> None:
        """Takes signals over. Repeating SIGTERM has no effect, because the chief needs this task to save.

        Runs on: the main thread; elsewhere Python forbids it, and nothing is done.
        """
        if threading.current_thread() is not threading.main_thread():
            return
        for signum in signums:
            # Whoever had it ignored wants the task to go on.
            if signum not in self._previous and signal.getsignal(signum) is not signal.SIG_IGN:
                self._previous[signum] = signal.signal(signum, self._note) or signal.SIG_DFL

    def let_go(self) -> None:
        """Restores the previous handlers of the signals that have not arrived."""
        for signum, previous in self._previous.items():
            if signal.getsignal(signum) == self._note:
                signal.signal(signum, previous)

    def _note(self, signum: int, frame: Any) -> None:
        if signum == signal.SIGINT and process_exit.is_copy_of_interrupt():
            return
        self.signum = max(self.signum, signum)
        signal.signal(signum, self._previous[signum] if signum == signal.SIGINT else signal.SIG_IGN)
        self._wake()


class StopWatch:
    """Asks tasks whether they were asked to stop; a thread for each, because one that hangs answers nobody.

    Args:
        tasks: Whom to ask.
        ask: Asks one; raises what the connection raises.
        pause: Function of seconds that waits.

    Attributes:
        task: The first task that has received SIGTERM, None before.
        on_interrupt: Called once for each task that has received Ctrl-C. Unless it returns True, the task exits.
    """

    def __init__(
        self,
        tasks: list[Task],
        ask: Callable[[Task], Mapping[str, Any]],
        pause: Callable[[float], None] = time.sleep,
    ):
        self.task: Task | None = None
        self.on_interrupt: Callable[[], bool] = lambda: False
        self._ask, self._pause = ask, pause
        self._between_seconds = max(_BETWEEN_SECONDS, _BETWEEN_SECONDS_PER_TASK * len(tasks))
        self._threads = [
            DaemonThread(target=self._run, args=(task,), name=f"tfdist_ext-stop-{task}") for task in tasks
        ]

    def start(self) -> None:
        """Begins to ask."""
        for thread in self._threads:
            thread.start()

    def _run(self, task: Task) -> None:
        signum = None
        while self.task is None:
            try:
                before, signum = signum, self._ask(task).get("asked_to_stop")
                if signum and signum != signal.SIGINT:
                    self.task = self.task or task
                elif signum and not before and not self.on_interrupt():
                    release(task)
                seconds = self._between_seconds
            except Exception:
                # It died, or comes back: others look after that.
                seconds = _AFTER_A_FAILURE_SECONDS
            self._pause(seconds)


def watch_servers(specification: ClusterSpecification) -> StopWatch:
    """Returns the watch over the signals of all ps.

    Runs on: chief, once it is connected. From the first call on the tasks note the signal and go on serving until the
    chief ends, which they expect to happen soon: they end at once if it is not there. Of a cluster inside this process
    nobody is asked.

    Args:
        specification: The cluster.
    """
    global _watch
    with _lock:
        if _watch is None:
            tasks = [task for task, _ in specification.members if task.type == "ps"]
            _watch = StopWatch([] if runs_in_this_process(specification) else tasks, ask_about_stop)
            _watch.start()
    return _watch


def stop_all_at_exit() -> None:
    """Has the ps and workers end with the exit code of SIGTERM when this process ends.

    Runs on: chief.
    """
    say_at_exit(ShutdownNotice(stopped=True))
