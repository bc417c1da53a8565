"""How does a push get from its worker to the ps, when the worker may die or stop on the way?

A push that is admitted as soon as it is computed is sent by the thread that computed it; one that had to wait is
fetched by the worker's second thread. Whoever applies never blocks on a worker: a push that does not come in time is
lost, and computed again.
"""

from __future__ import annotations

import contextlib
import dataclasses
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import events
from tfdist_ext._src.parameter_server.engine.first_calls import ON_FIRST_PS
from tfdist_ext._src.parameter_server.engine.push_times import PushTimes
from tfdist_ext._src.parameter_server.engine.worker import Worker
from tfdist_ext._src.parameter_server.engine.worker_threads import WorkerThreads
from tfdist_ext._src.parameter_server.program.layout import FIRST_PS
from tfdist_ext._src.parameter_server.program.train_program import TrainProgram

_LOOK_AROUND_SECONDS = 0.5


@dataclasses.dataclass(eq=False)
class ComputedPush:
    """The tensors of a push: on its worker, then on the ps.

    Attributes:
        worker: Index of the worker that made it.
        program: What it was computed by.
        buckets: Remote tensors.
        kept: Remote tensors that are needed besides to apply it.
        is_sent: True once `buckets` are on the ps.
        busy: True while somebody sends them.
        lost: True when they will not come any more.
        base_version: What it was computed on.
        times: How long it took.
    """

    worker: int
    program: TrainProgram
    buckets: list
    kept: list
    is_sent: bool
    busy: bool = False
    lost: bool = False
    base_version: int = -1
    times: PushTimes | None = None

    @property
    def needs_others(self) -> bool:
        """Whether it can be sent only when the other pushes of its step are known."""
        return False

    @property
    def num_bytes(self) -> int:
        """Bytes that go to the ps."""
        return self.program.bytes_pushed(self.buckets)

    def send(self, worker: Worker) -> None:
        """Brings it to the ps; blocks as long as the worker does not answer."""
        function, devices = self.program.send, [bucket.device for bucket in self.buckets]
        with ON_FIRST_PS.calling(function, *devices), tf.device(FIRST_PS):
            buckets = list(function(*self.buckets))
        self.buckets, self.is_sent = buckets, True

    def send_timed(self, worker: Worker, *, hidden: bool) -> None:
        """Sends it, and tells how long that took.

        Args:
            worker: Its worker.
            hidden: Whether the worker computes the next push meanwhile.
        """
        began = time.time()
        self.send(worker)
        ended = time.time()
        if self.times is not None:
            events.emit(
                "push_sent",
                task=str(worker.task),
                push_id=self.times.push_id,
                seconds=ended - began,
                hidden=hidden,
            )
        if not hidden:
            worker.free_since = ended


class TransferredBytes:
    """What travelled, by worker.

    Args:
        num_workers: Number of workers.

    Attributes:
        pulled: Bytes of variables that each worker pulled.
        pushed: Bytes of pushes that went to the ps.
    """

    def __init__(self, num_workers: int):
        self.pulled, self.pushed = [0] * num_workers, [0] * num_workers

    def add_to(self, counts: dict) -> None:
        """Adds `bytes_pulled` and `bytes_pushed` to what `Statistics.as_dict` returned."""
        # A checkpoint can have counts of workers that this cluster lacks.
        pulled, pushed = dict(enumerate(self.pulled)), dict(enumerate(self.pushed))
        for index, of_worker in counts["workers"].items():
            of_worker.update(bytes_pulled=pulled.get(index, 0), bytes_pushed=pushed.get(index, 0))
        counts["total"].update(bytes_pulled=sum(self.pulled), bytes_pushed=sum(self.pushed))


@dataclasses.dataclass(eq=False)
class TrainingCounts:
    """What was computed, applied, dropped and sent so far; knows no model, and outlives it.

    Attributes:
        ledger: Keeps account of all pushes.
        lock: Held by whoever asks or tells them.
        transferred: `TransferredBytes`.
    """

    ledger: Any
    lock: contextlib.AbstractContextManager
    transferred: TransferredBytes

    def take_over(self, other: TrainingCounts) -> None:
        """Continues the counts of the same model's other driver. Neither has an open epoch."""
        with other.lock:
            accounts = other.ledger.hand_over()
        with self.lock:
            self.ledger.take_over(accounts)
        self.transferred.pulled[:], self.transferred.pushed[:] = (
            other.transferred.pulled,
            other.transferred.pushed,
        )

    def as_dict(self) -> dict:
        """Returns the counts as plain data."""
        with self.lock:
            counts = self.ledger.statistics.as_dict()
        self.transferred.add_to(counts)
        return counts


class _Fetch:
    """Brings a push to the ps while its worker computes the next one."""

    def __init__(self, computed: ComputedPush, changed: threading.Condition, failed: Callable):
        self._computed, self._changed, self._failed = computed, changed, failed

    def run(self, worker: Worker) -> None:
        self._computed.send_timed(worker, hidden=True)
        self._end()

    def lost(self, worker: Worker) -> None:
        self._computed.lost = True
        self._end()

    def failed(self, worker: Worker, error: Exception) -> None:
        self.lost(worker)
        self._failed(error)

    def _end(self) -> None:
        with self._changed:
            self._computed.busy = False
            self._changed.notify_all()


def send_all(
    pushes: Sequence[ComputedPush],
    threads: WorkerThreads,
    changed: threading.Condition,
    failed: Callable[[Exception], None],
    check: Callable[[], None],
) -> None:
    """Waits until each of some pushes is on the ps or lost. Called with `changed` held.

    Args:
        pushes: Those of one step.
        threads: The workers' threads.
        changed: Notified when the state of a push changes.
        failed: Called with an error that is no worker's fault.
        check: Raises where waiting has become vain.
    """
    for computed in pushes:
        if not (computed.is_sent or computed.busy or computed.lost):
            computed.busy = True
            threads.fetch(computed.worker, _Fetch(computed, changed, failed))
    while not all(computed.is_sent or computed.lost for computed in pushes):
        check()
        changed.wait(_LOOK_AROUND_SECONDS)
