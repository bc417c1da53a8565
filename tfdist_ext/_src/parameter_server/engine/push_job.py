"""What does a worker do for one push?"""

from __future__ import annotations

import time
from typing import Protocol

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.data import selection
from tfdist_ext._src.parameter_server.engine.half_push import HalfPush
from tfdist_ext._src.parameter_server.engine.push import ComputedPush
from tfdist_ext._src.parameter_server.engine.push_times import PushTimes
from tfdist_ext._src.parameter_server.engine.worker import Worker
from tfdist_ext._src.parameter_server.program.train_program import TrainProgram
from tfdist_ext._src.parameter_server.update_policies.cursors import Request
from tfdist_ext._src.parameter_server.update_policies.records import Batch, Dispatch

_STREAMS_PER_BATCH = 1 << 20


class Receiver(Protocol):
    """Whoever wants the push."""

    def ran_out(self, dispatch: Dispatch, batch: Batch) -> None:
        """There is no such batch; those before it make the push."""
        ...

    def unwanted(self, dispatch: Dispatch) -> None:
        """Its batch was used by another push in the meantime."""
        ...

    def pulled(self, worker: Worker, num_bytes: int) -> None:
        """The worker has pulled variables."""
        ...

    def arrived(self, worker: Worker, dispatch: Dispatch, rows: int, computed: ComputedPush) -> None:
        """The push is computed."""
        ...

    def worker_lost(self, index: int) -> None:
        """The worker died, or nobody waits for it any more."""
        ...

    def push_failed(self, index: int, epoch: int, error: Exception) -> None:
        """The push cannot be computed by anybody."""
        ...


class PushJob:
    """Computes one push.

    Args:
        receiver: Whoever wants it.
        dispatch: Which batches, on which version.
        data: `WorkerIterator`.
        program: What to compute.
        epoch: Number of the epoch.
        arguments: Tensors that the step takes besides the batch.
    """

    def __init__(
        self, receiver: Receiver, dispatch: Dispatch, data, program: TrainProgram, epoch: int, arguments=()
    ):
        self._receiver, self._dispatch, self._data = receiver, dispatch, data
        self._program, self._epoch = program, epoch
        self._arguments = list(arguments)

    def run(self, worker: Worker) -> None:
        """See `worker.Job`."""
        program, dispatch = self._program, self._dispatch
        buckets, kept, rows = None, [], 0
        times = PushTimes(dispatch.push_id, worker.free_since, time.time())
        cached, on_ps = self._cached(worker)
        for number, batch in enumerate(dispatch.batches):
            # The batches of a push read the same seeds, so each needs a stream of its own.
            stream = dispatch.stream_index + number * _STREAMS_PER_BATCH
            stream_index = worker.constant(stream if program.traced.uses_stream_index else 0)
            called = time.time()
            try:
                outputs = self._compute(worker, batch, cached, stream_index)
            except LookupError:
                self._receiver.unwanted(dispatch)
                return
            if outputs is None:
                self._receiver.ran_out(dispatch, batch)
                break
            if program.halves is not None:
                times.add(called, time.time(), program.times(outputs))
                self._arrive_half(worker, outputs, (cached, stream_index, self._arguments), on_ps, times)
                return
            counts, some, kept = program.divide(outputs)
            times.add(called, time.time(), program.times(counts))
            rows += program.layout.num_rows(some)
            self._receiver.pulled(worker, program.bytes_pulled(counts))
            buckets = some if buckets is None else list(program.join(*buckets, *some))
            if program.steps_locally:
                cached = list(program.local_step(cached, some))
                worker.cache = program, cached
        if buckets is not None:
            computed = ComputedPush(
                worker.index, program, buckets, on_ps or kept, is_sent=program.sends_at_once,
                base_version=dispatch.base_version, times=times,
            )  # fmt: skip
            worker.free_since = times.ended
            self._receiver.arrived(worker, dispatch, rows, computed)

    def _arrive_half(self, worker: Worker, outputs, inputs: tuple, kept: list, times: PushTimes) -> None:
        program = self._program
        rows, batch, shown = program.halves.divide(outputs)
        self._receiver.pulled(worker, program.bytes_pulled_for_first_half)
        half = HalfPush(
            worker.index, program, [], kept, False, times=times, batch=batch, inputs=inputs, shown=shown,
            pulled=self._receiver.pulled,
        )  # fmt: skip
        worker.free_since = times.ended
        self._receiver.arrived(worker, self._dispatch, rows, half)

    def lost(self, worker: Worker) -> None:
        """See `worker.Job`."""
        self._receiver.worker_lost(worker.index)

    def failed(self, worker: Worker, error: Exception) -> None:
        """See `worker.Job`."""
        self._receiver.push_failed(worker.index, self._epoch, error)

    def _cached(self, worker: Worker) -> tuple[list, list]:
        """Returns the variables that the worker has, fetched again if it is time to, and what the ps keep of them."""
        program = self._program
        if program.fetch is None:
            return [], []
        # Another model may have had the worker since.
        if self._dispatch.refresh or worker.cache is None or worker.cache[0] is not program:
            worker.cache = program, list(program.fetch())
            self._receiver.pulled(worker, program.plan.packing.num_bytes)
        num_groups = len(program.plan.packing.groups)
        copies = worker.cache[1]
        return copies[:num_groups], copies[num_groups:]

    def _compute(self, worker: Worker, batch: Batch, cached: list, stream_index: tf.Tensor):
        """Returns the outputs for one batch, or None when there is no such batch."""
        program, data, dispatch = self._program, self._data, self._dispatch
        if data.feed is not None:
            fed = data.feed.get(batch.shard, batch.position)
            if fed is not None and dispatch.part is not None:
                with tf.device(None):
                    fed = selection.take_part(fed, dispatch.part)
            return None if fed is None else program.compute_batch(fed, cached, stream_index, self._arguments)
        following = (*dispatch.batches, dispatch.following)[dispatch.batches.index(batch) + 1]
        stride = data.dataset.stride(dispatch.part is not None)
        try:
            pipeline, command = worker.reader.select(
                data, Request.of(batch, following, dispatch.part, stride)
            )
            source = pipeline.iterator, pipeline.queue, worker.constant(command)
            return program.compute_next(source, cached, stream_index, self._arguments)
        except tf.errors.OutOfRangeError:
            compat.forget_error()
            return None
