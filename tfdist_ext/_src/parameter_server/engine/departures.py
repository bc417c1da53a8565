"""Lets workers that received SIGTERM or Ctrl-C leave while training continues.

TensorFlow's servers cannot call the chief, so one thread for each worker polls it. The batches of a worker that has
received the signal go to the others, and the chief then releases it. A checkpoint manager saves between two steps, and
a step needs workers, so with a manager there are two exceptions:

- If the whole job is stopping, the workers stay until the chief has saved and exited.
- A worker without which training pauses stays for the current step, after which the manager saves. A SIGTERM that
  reaches the chief during the pause then loses nothing.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import threading
import time
import weakref
from collections.abc import Iterator
from signal import SIGINT
from typing import Protocol

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import process_exit
from tfdist_ext._src.base.contracts import StopSignal
from tfdist_ext._src.base.daemon_threads import DaemonThread
from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.cluster.servers import control, stopping
from tfdist_ext._src.cluster.specification import ClusterSpecification
from tfdist_ext._src.parameter_server.engine.membership import Workers
from tfdist_ext._src.parameter_server.engine.worker import Worker

_POLL_SECONDS = 0.5
# Limits the polls to 50 per second in large clusters.
_POLL_SECONDS_PER_WORKER = 0.02
_FAST_POLL_SECONDS = 0.1
# The longest that a worker stays for a step. Spot machines get 30 seconds of notice or more.
LONGEST_STAY_SECONDS = 10.0
# A chief that has not waited for a worker for this long is not in a step.
IDLE_SECONDS = 1.0


def stays_for_step(*, noticed_at: float, needed_at: float, now: float) -> bool:
    """Returns whether a worker without which training pauses still stays for the current step.

    Args:
        noticed_at: When the chief learned of the signal.
        needed_at: When the chief last waited for a worker; infinity while it waits.
        now: The time, in seconds.
    """
    return now - noticed_at < LONGEST_STAY_SECONDS and now - max(noticed_at, needed_at) < IDLE_SECONDS


@dataclasses.dataclass(frozen=True)
class _Notice:
    incarnation: int
    noticed_at: float
    signum: int


class _Threads(Protocol):
    """What `Departures` needs of `WorkerThreads`."""

    specification: ClusterSpecification
    members: Workers
    workers: list[Worker]
    is_in_use: bool

    def may_hand_back(self, index: int) -> bool: ...

    def hand_back(self, index: int, incarnation: int) -> None: ...

    def release(self, worker: Worker) -> bool: ...


class Departures:
    """Polls the workers for SIGTERM, and decides when each may exit.

    Args:
        threads: The workers' threads.
    """

    def __init__(self, threads: _Threads):
        self._threads, self._members = threads, threads.members
        self._signals: weakref.WeakSet[StopSignal] = weakref.WeakSet()
        self._interval = max(_POLL_SECONDS, _POLL_SECONDS_PER_WORKER * len(threads.workers))
        self._min_workers = 1
        self._needed_at = -math.inf
        self._staying: dict[int, _Notice] = {}
        self._was_paused = False
        self._exiting = threading.Event()
        # Held while one worker's departure is decided. Never taken under the lock of a dispatcher.
        self._lock = threading.Lock()

    def start(self) -> None:
        """Starts to poll."""
        process_exit.register(process_exit.Stage.STOP_WORK, self._exiting.set)
        for worker in self._threads.workers:
            DaemonThread(target=self._poll, args=(worker,), name=f"tfdist_ext-stop-{worker.task}").start()

    # --- for the thread that trains ----------------------------------------------------------------------------------
    def follow(self, signal: StopSignal, min_workers: int) -> None:
        """Registers the SIGTERM handler of a checkpoint manager, and the number of workers that a step needs."""
        if signal not in self._signals:
            with self._lock:
                self._signals = weakref.WeakSet([*self._signals, signal])
        self._min_workers = min_workers

    @contextlib.contextmanager
    def needing_workers(self) -> Iterator[None]:
        """Returns a context in which the chief waits for workers."""
        self._needed_at = math.inf
        try:
            yield
        finally:
            self._needed_at = time.monotonic()

    def begins_pause(self) -> bool:
        """Ends the stay of workers between two steps. Returns whether too few workers remain for the next one."""
        with self._lock:
            staying, self._staying = self._staying, {}
            for index, notice in staying.items():
                self._threads.hand_back(index, notice.incarnation)
            was_paused, self._was_paused = self._was_paused, self._is_paused()
        return self._was_paused and (bool(staying) or not was_paused)

    def exit_if_stranded(self) -> None:
        """Ends training if the job is stopping, and no step can end because workers are missing."""
        if self._is_paused() and self._is_stopping():
            if any(signal.is_interrupted for signal in self._signals):
                logging.warning(
                    "Stopped while waiting for workers. A restart resumes from the last checkpoint."
                )
                raise process_exit.quiet_interrupt()
            logging.warning(
                "Received SIGTERM while waiting for workers: exiting. A restart resumes from the last checkpoint."
            )
            stopping.stop_all_at_exit()
            raise SystemExit(outcome.PREEMPTED)

    def _is_paused(self) -> bool:
        return len(self._members.present()) < self._min_workers

    def _is_stopping(self) -> bool:
        listening = [signal for signal in self._signals if signal.is_listening]
        return bool(listening) and (
            any(signal.received or signal.is_interrupted for signal in listening)
            or stopping.watch_servers(self._threads.specification).task is not None
        )

    # --- on the polling threads --------------------------------------------------------------------------------------
    def forward_interrupt(self) -> bool:
        """Passes Ctrl-C at a ps on to the training loop. Returns whether a loop stops for it, or just has."""
        listening = [signal for signal in self._signals if signal.is_listening]
        for signal in listening:
            signal.is_interrupted = True
        return bool(listening) or self._was_interrupted()

    def _was_interrupted(self) -> bool:
        """Returns whether Ctrl-C has ended training. A script that catches it still needs the other tasks."""
        return any(signal.interrupted_step is not None for signal in self._signals)

    def _poll(self, worker: Worker) -> None:
        notice: _Notice | None = None
        while not self._exiting.is_set():
            incarnation = self._members.incarnation(worker.index)
            if incarnation is None or not (signum := self.has_signal(worker)):
                notice = None
            else:
                if notice is None or notice.incarnation != incarnation:
                    notice = _Notice(incarnation, time.monotonic(), signum)
                if self._hands_back(worker.index, notice) and self._threads.release(worker):
                    notice = None
            time.sleep(_FAST_POLL_SECONDS if notice or incarnation is None else self._interval)

    def has_signal(self, worker: Worker) -> int:
        """Returns the signal that a worker has received, or 0. From its first poll on, it waits for its release."""
        try:
            return int(control.ask_about_stop(worker.task, self._interval).get("asked_to_stop", 0))
        except (tf.errors.OpError, RuntimeError, ValueError):
            return 0  # `WorkerThreads` handles a worker that is gone.

    def _hands_back(self, index: int, notice: _Notice) -> bool:
        """Gives the batches of a worker to the others unless it stays. Returns whether it may exit."""
        with self._lock:
            self._staying.pop(index, None)
            if self._members.has_notice(index):
                return True
            if self._is_stopping() or (notice.signum == SIGINT and self._was_interrupted()):
                return False
            if self._is_needed(index) and stays_for_step(
                noticed_at=notice.noticed_at, needed_at=self._needed_at, now=time.monotonic()
            ):
                self._staying[index] = notice
                return False
            may_wait = time.monotonic() - notice.noticed_at < LONGEST_STAY_SECONDS
            if may_wait and not self._threads.may_hand_back(index):
                return False
            self._threads.hand_back(index, notice.incarnation)
            return True

    def _is_needed(self, index: int) -> bool:
        if not any(signal.is_listening for signal in self._signals):
            return False
        # The steps of TensorFlow's coordinator are not known here.
        return not self._threads.is_in_use or len(set(self._members.present()) - {index}) < self._min_workers
