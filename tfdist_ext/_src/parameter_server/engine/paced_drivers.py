"""Drivers whose workers take a given time for each batch, on a simulated clock or by sleeping."""

from __future__ import annotations

import functools
import heapq
import time
from collections.abc import Callable
from typing import Any, Protocol

import tensorflow as tf

from tfdist_ext._src.parameter_server.engine.dispatcher import POLL_SECONDS
from tfdist_ext._src.parameter_server.engine.driver import Driver
from tfdist_ext._src.parameter_server.engine.push import ComputedPush
from tfdist_ext._src.parameter_server.engine.push_job import PushJob
from tfdist_ext._src.parameter_server.engine.worker import Job, Worker
from tfdist_ext._src.parameter_server.engine.worker_threads import WorkerThreads
from tfdist_ext._src.parameter_server.program.train_program import TrainProgram
from tfdist_ext._src.parameter_server.update_policies.records import WHOLE, Apply, Batch, Dispatch


class Pace(Protocol):
    """Sets the speed of the workers, and follows their progress.

    Attributes:
        compute_seconds: Receives the real time of each batch beyond its delay.
        apply_seconds: Receives the real time of each update, divided by its batches.
    """

    compute_seconds: list[float]
    apply_seconds: list[float]

    def batch_seconds(self, worker: int, share: float) -> float:
        """Returns the time that a worker takes for a share of its next batch."""
        ...

    def applied(self, num_batches: int, seconds: float) -> None:
        """Records an update and its time."""
        ...


def _num_batches(apply: Apply) -> int:
    return len({batch for push in apply.pushes for batch in push.batches})


def _share(dispatch: Dispatch) -> float:
    return 1.0 if dispatch.part is None else (dispatch.part.stop - dispatch.part.start) / WHOLE


class SimulatedDriver(Driver):
    """Trains as a discrete-event simulation: gradients and updates are real, and their order follows from the pace.

    A computed push is withheld until its simulated arrival. Time advances only when no job runs and no update is
    ready, so neither the load of the host nor callbacks affect a result. Transfers and updates take no time.
    """

    def __init__(
        self,
        pace: Pace,
        threads: WorkerThreads,
        program: Any,
        make_ledger: Callable,
        *args: Any,
        **kwargs: Any,
    ):
        self._pace, self._now, self._last_due = pace, 0.0, 0.0
        self._running: set[Job] = set()
        self._due: dict[int, tuple[float, PushJob]] = {}
        self._withheld: list[tuple[float, int, int, Callable[[], None]]] = []
        super().__init__(
            threads, program, functools.partial(make_ledger, clock=lambda: self._now), *args, **kwargs
        )

    def _submit(self, dispatch: Dispatch, *arguments: Any) -> None:
        # A step that is not data-parallel computes all batches on one machine.
        program = self._program
        is_serial = not isinstance(program, TrainProgram) or (program.halves and program.halves.is_whole)
        start = max(self._now, self._last_due) if is_serial else self._now
        # Rounding keeps simultaneous arrivals simultaneous.
        seconds = sum(self._pace.batch_seconds(dispatch.worker, _share(dispatch)) for _ in dispatch.batches)
        self._last_due = round(start + seconds, 9)
        job = PushJob(self, dispatch, *arguments)
        self._due[dispatch.push_id] = self._last_due, job
        self._start(dispatch.worker, job, job.run)

    def _start(self, worker: int, job: PushJob, run: Callable[[Worker], None]) -> None:
        self._running.add(tracked := _TrackedJob(job, run, self._ended))
        self._threads.submit(worker, tracked)

    def _ended(self, job: Job) -> None:
        with self._changed:
            self._running.discard(job)
            self._changed.notify_all()

    def arrived(self, worker: Worker, dispatch: Dispatch, rows: int, computed: ComputedPush) -> None:
        """Withholds a push. Ties rotate with the version, so that no worker is always the late one of a round."""
        arrive = functools.partial(super().arrived, dispatch=dispatch, rows=rows, computed=computed)
        turn = (worker.index - dispatch.base_version) % len(self._threads.workers)
        with self._changed:
            due, job = self._due.pop(dispatch.push_id)
            deliver: Callable[[], None] = functools.partial(self._start, worker.index, job, arrive)
            heapq.heappush(self._withheld, (due, turn, dispatch.push_id, deliver))

    def _pause(self) -> None:
        if self._running or not self._withheld:
            self._changed.wait(POLL_SECONDS)

    def _has_step_or_ended(self) -> bool:
        self._check()
        if self._running:
            return False
        if super()._has_step_or_ended():
            return True
        if self._withheld and (due := self._now + self.ledger.seconds_to_wait + 1e-9) < self._withheld[0][0]:
            self._now = due
            self._dispatch()
        elif self._withheld:
            due, _, _, deliver = heapq.heappop(self._withheld)
            self._now = max(self._now, due)
            deliver()
        return False

    def _note_applied(self, apply: Apply) -> None:
        self._pace.applied(_num_batches(apply), self._now)
        super()._note_applied(apply)


class _TrackedJob:
    """Runs a part of a job, and reports its end after the driver has learned of the outcome."""

    def __init__(self, job: Job, run: Callable[[Worker], None], ended: Callable[[Job], None]):
        self._job, self._run, self._ended = job, run, ended

    def run(self, worker: Worker) -> None:
        self._run(worker)
        self._ended(self)

    def lost(self, worker: Worker) -> None:
        self._job.lost(worker)
        self._ended(self)

    def failed(self, worker: Worker, error: Exception) -> None:
        self._job.failed(worker, error)
        self._ended(self)


class SleepingDriver(Driver):
    """Trains on the wall clock. A sleep follows each batch, so its gradients become as stale as a slow worker's."""

    def __init__(self, pace: Pace, *args: Any, **kwargs: Any):
        super().__init__(*args, **kwargs)
        self._pace = pace

    def _submit(self, dispatch: Dispatch, *arguments: Any) -> None:
        self._threads.submit(dispatch.worker, _SleepingJob(self._pace, self, dispatch, *arguments))

    def _run(self, apply: Apply) -> Any:
        began = time.perf_counter()
        read = super()._run(apply)
        self._pace.apply_seconds.append((time.perf_counter() - began) / _num_batches(apply))
        return read

    def _note_applied(self, apply: Apply) -> None:
        self._pace.applied(_num_batches(apply), time.perf_counter())
        super()._note_applied(apply)


class _SleepingJob(PushJob):
    def __init__(self, pace: Pace, *arguments: Any):
        super().__init__(*arguments)
        self._pace = pace

    def _compute(self, worker: Worker, batch: Batch, cached: list, stream_index: tf.Tensor) -> Any:
        began = time.perf_counter()
        outputs = super()._compute(worker, batch, cached, stream_index)
        if outputs is not None:
            time.sleep(delay := self._pace.batch_seconds(worker.index, _share(self._dispatch)))
            self._pace.compute_seconds.append(time.perf_counter() - began - delay)
        return outputs
