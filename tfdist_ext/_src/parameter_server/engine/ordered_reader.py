"""How is every batch of a pass computed once, by any worker, and handed out in the order of the data?

For `evaluate`, `predict` and the gradient of all data: nothing is stale and nothing may be dropped, so that no policy
is asked. A batch of a worker that died is computed by another.
"""

from __future__ import annotations

import itertools
import sys
import time
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.engine.active_workers import ActiveWorkers
from tfdist_ext._src.parameter_server.engine.call_sizes import CallSizes
from tfdist_ext._src.parameter_server.engine.dispatcher import POLL_SECONDS, Dispatcher
from tfdist_ext._src.parameter_server.engine.lateness import Lateness
from tfdist_ext._src.parameter_server.engine.worker import Worker
from tfdist_ext._src.parameter_server.engine.worker_threads import WorkerThreads
from tfdist_ext._src.parameter_server.update_policies.leases import Leases
from tfdist_ext._src.parameter_server.update_policies.records import Batch

_AHEAD = 4


class _BatchJob:
    """Computes consecutive batches of one shard on a worker; `batch` is the first."""

    def __init__(self, reader: OrderedReader, batches: tuple[Batch, ...]):
        self._reader, self.batches, self.batch = reader, batches, batches[0]
        self.began = time.monotonic()

    def run(self, worker: Worker) -> None:
        self._reader._compute(worker, self)

    def lost(self, worker: Worker) -> None:
        self._reader.worker_lost(worker.index)

    def failed(self, worker: Worker, error: Exception) -> None:
        self._reader._job_failed(worker.index, self, error)


class OrderedReader(Dispatcher):
    """Computes a pass over the data on the workers.

    Args:
        threads: The workers' threads.
        data: `WorkerIterator`.
        compute: Function of a worker and of an iterator that stands at the batch, or of a worker and the batch itself
            where the chief reads. Runs on the worker's thread; what it returns must outlive the worker.
        timeout_seconds: A batch that is not back in this time is computed by another worker.
        patience_seconds: Longest wait for a batch.
        is_repeated: True where the same pass is computed time after time. Workers then keep the batches they have read,
            and `compute` gets a batch in any case. Who is free takes batches of those that are slow, and computes again
            what one of them is late with: whichever comes first counts.
        active: The selection of an elastic job, or None to use all workers.
        sizes: If given, a call takes several batches. `compute` then receives the worker, an iterator or a list of
            batches, and their number. It returns a result for each batch that exists, and the bytes transferred.
    """

    def __init__(
        self, threads: WorkerThreads, data, compute, timeout_seconds: float, patience_seconds: float,
        is_repeated: bool = False, active: ActiveWorkers | None = None, sizes: CallSizes | None = None,
    ):  # fmt: skip
        super().__init__(threads, timeout_seconds, patience_seconds, active)
        self._selected: list[int] = []
        self._data, self._on_worker = data, compute
        self._lateness = Lateness() if is_repeated else None
        most_ahead = _AHEAD // 2 if is_repeated else None
        self._leases = Leases(data.dataset.num_shards, data.dataset.lengths, most_ahead)
        self._results: dict[int, Any] = {}
        self._jobs: dict[int, _BatchJob] = {}
        self._sizes = sizes
        self._next = self._num_returned = 0
        self._is_open = True
        self._take_over()
        with self._changed:
            self._restart()

    def has_next(self, data=None) -> bool:
        """Waits until the next batch is there, or the data have ended."""
        self._resume()
        with self._changed:
            return self._wait()

    def next_result(self):
        """Returns what `compute` returned for the next batch.

        Raises:
            StopIteration: The data have ended.
        """
        return self._take_results(1)[0]

    def next_results(self) -> list[Any]:
        """Like `next_result`, as a list. With `sizes`, it includes the following results that are ready."""
        return self._take_results(1 if self._sizes is None else self._num_wanted())

    def _num_wanted(self) -> int:
        """Returns the number of batches up to the loop's last step, but at least 1."""
        return max(1, (self._data.max_steps or sys.maxsize) - self._num_returned)

    def _take_results(self, most: int) -> list[Any]:
        self._resume()
        results: list[Any] = []
        with self._changed:
            if not self._wait():
                raise StopIteration
            while len(results) < most and self._results:
                if self._next in self._results:
                    results.append(self._results.pop(self._next))
                    self._leases_apply(self._next)
                    self._next += 1
                elif not self._skips_missing():
                    break
            self._num_returned += len(results)
            self._start()
        return results

    @property
    def lengths(self) -> list[int | None]:
        """Batches of each shard, None where its end was not found yet."""
        return [self._leases.end_of(shard) for shard in range(self._leases.num_shards)]

    def close(self, data=None) -> None:
        """Stops; what is being computed is not used. There is no other pass than its own that `data` could mean."""
        with self._changed:
            self._is_open = False
            self._results.clear()
        self._threads.let_go(self)

    def _wait(self) -> bool:
        self._wait_until(self._has_result_or_ended, "No batch", self._waiting_for)
        return self._next in self._results

    def _has_result_or_ended(self) -> bool:
        if self._error is not None:
            raise self._error
        while self._next not in self._results and (
            self._leases.has_unread or self._is_waited_for() or self._results
        ):
            if not self._skips_missing():
                return False
        return True

    def _pause(self) -> None:
        if self._lateness is None:
            super()._pause()
        else:
            self._changed.wait(min(POLL_SECONDS, self._lateness.usual_seconds))
            self._start()

    def _waiting_for(self) -> str:
        busy = ", ".join(f"worker:{index}" for index in sorted(self._jobs)) or "a worker"
        return f"Batch {self._next} waits for {busy}."

    def _is_waited_for(self) -> bool:
        """Whether a batch is on its way that exists, as far as is known."""
        return any(self._may_exist(batch) for batch in self._leases.in_flight)

    def _may_exist(self, batch: Batch) -> bool:
        end = self._leases.end_of(batch.shard)
        return end is None or batch.position < end

    def _skips_missing(self) -> bool:
        """Steps over a batch that a shorter shard does not have; returns True if it did."""
        position, shard = divmod(self._next, self._data.dataset.num_shards)
        if self._may_exist(Batch(shard, position)):
            return False
        self._next += 1
        return True

    def _leases_apply(self, index: int) -> None:
        shard, position = index % self._data.dataset.num_shards, index // self._data.dataset.num_shards
        self._leases.apply(Batch(shard, position))
        if self._data.feed is not None:
            self._data.feed.release(shard, position)

    def _start(self) -> None:
        """Gives free workers their next batches, not too far ahead; called under the lock."""
        self._changed.notify_all()
        if not self._is_open or self._is_suspended or self._error is not None:
            return
        ahead = _AHEAD * len(self._threads.workers)
        if self._sizes is not None:
            ahead = max(ahead, min(2 * self._sizes.largest * len(self._threads.workers), self._num_wanted()))
        limit = self._next + ahead
        present = self._threads.members.present()
        for index in present if self._active is None else [one for one in self._selected if one in present]:
            batches = self._batches_for(index, limit) if index not in self._jobs else ()
            if not batches:
                continue
            self._jobs[index] = _BatchJob(self, batches)
            self._threads.submit(index, self._jobs[index])

    def _batches_for(self, worker: int, limit: int) -> tuple[Batch, ...]:
        """Returns what a free worker computes next, if anything."""
        candidates = [self._leases.peek(worker)]
        if self._lateness is not None:
            candidates.append(self._leases.lowest())
        for batch in candidates:
            # The batches of a lost call can be beyond the limit, and the leases offer no other before them.
            if batch is not None and (self._leases.index(batch) < limit or batch in self._leases.pending()):
                return self._leases.take(batch, self._size_of_call(worker, batch))
        if self._lateness is None:
            return ()
        outstanding = [
            (job.batch, job.began) for job in self._jobs.values() if self._is_outstanding(job.batch)
        ]
        late = self._lateness.late(outstanding, time.monotonic())
        return () if late is None else (late,)

    def _size_of_call(self, worker: int, first: Batch) -> int:
        if self._sizes is None:
            return 1
        remaining = self._next + self._num_wanted() - self._leases.index(first)
        return max(1, min(self._sizes.of(worker), -(-remaining // self._leases.num_shards)))

    def _is_outstanding(self, batch: Batch) -> bool:
        return batch in self._leases.in_flight and self._leases.index(batch) not in self._results

    # --- from the workers' threads -------------------------------------------------------------------------------
    def _compute(self, worker: Worker, job: _BatchJob) -> None:
        if not self._is_open:
            return
        began = time.monotonic()
        results, num_bytes = self._results_of(worker, job.batches)
        with self._changed:
            if self._jobs.get(worker.index) is not job:
                return  # Nobody waits for it any more: another worker has computed the batch, or will.
            del self._jobs[worker.index]
            if self._lateness is not None:
                self._lateness.note(time.monotonic() - began)
            if self._sizes is not None:
                self._sizes.finished(worker.index, len(results), time.monotonic() - began, num_bytes)
            if self._is_outstanding(job.batch):  # Otherwise another worker came first.
                for batch, result in zip(job.batches, results, strict=False):
                    self._leases.confirm(batch)
                    self._results[self._leases.index(batch)] = result
                for batch in job.batches[len(results) :]:
                    self._leases.exhausted(batch.shard, batch.position)
                    self._leases.discard(batch)
            self._start()

    def _results_of(self, worker: Worker, batches: tuple[Batch, ...]) -> tuple[list[Any], int]:
        """Returns a result for each of the batches that exists, and with `sizes` the bytes transferred."""
        data, (shard, position) = self._data, batches[0]
        if data.feed is not None:
            read = (data.feed.get(*batch) for batch in batches)
            try:
                elements = list(itertools.takewhile(lambda element: element is not None, read))
            except LookupError:
                return [None] * len(batches), 0  # It was released, since another worker has computed it.
            if elements and self._sizes is not None:
                return self._on_worker(worker, elements, len(elements))
            return [self._on_worker(worker, element) for element in elements], 0
        if self._sizes is not None:
            return self._on_worker(
                worker, worker.reader.at(data, shard, position, len(batches)), len(batches)
            )
        source_at = worker.reader.at if self._lateness is None else worker.reader.kept_batch
        try:
            return [self._on_worker(worker, source_at(data, shard, position))], 0
        except tf.errors.OutOfRangeError:
            compat.forget_error()
            return [], 0

    def _job_failed(self, index: int, job: _BatchJob, error: Exception) -> None:
        with self._changed:
            if self._jobs.get(index) is job:
                self.failed(error)
            self.worker_lost(index)

    def worker_lost(self, index: int) -> None:
        """See `worker.Owner`."""
        with self._changed:
            job = self._jobs.pop(index, None)
            others = [other.batch for other in self._jobs.values()]
            if job is not None and self._is_outstanding(job.batch) and job.batch not in others:
                for batch in job.batches:
                    self._leases.give_back(batch)
                if self._sizes is not None:
                    self._sizes.lost(index, time.monotonic() - job.began)
            self._restart()

    def worker_joined(self, index: int) -> None:
        """See `worker.Owner`."""
        with self._changed:
            self._restart()

    def _restart(self) -> None:
        members = self._threads.members
        if self._active is None:
            self._leases.set_workers(members.present(), len(self._threads.workers))
        else:
            self._selected = self._active.select(members.incarnations())
            self._leases.set_workers(self._selected, self._active.max_workers)
        self._start()
