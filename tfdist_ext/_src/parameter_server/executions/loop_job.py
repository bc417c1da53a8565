"""Runs a worker's loop from that worker's thread on the chief."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any, Protocol

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.data.worker_iterator import WorkerIterator
from tfdist_ext._src.parameter_server.engine.worker import Worker
from tfdist_ext._src.parameter_server.update_policies.cursors import Cursor


class Receiver(Protocol):
    """The driver that wants a loop."""

    def launching(self, worker: int, loop: int) -> AbstractContextManager[bool]:
        """Returns a context in which a loop can be launched. It yields whether the loop is still wanted."""

    def ran_out(self, epoch: int, worker: int, loop: int) -> list[list[int]] | None:
        """See `Scheduler.ran_out`."""

    def worker_lost(self, index: int) -> None:
        """See `worker.Owner`."""

    def push_failed(self, index: int, epoch: int, error: Exception) -> None:
        """Records an error that no worker is to blame for."""


class LoopJob:
    """Runs a loop until it is stopped or a shard ends; see `worker.Job`.

    Args:
        receiver: The driver.
        function: The result of `trace_worker_loop`.
        data: The pass.
        epoch: The number of the epoch.
        loop: The number of the loop.
        start: The arguments of `ShardReader.lend` for the first batch.
    """

    def __init__(
        self,
        receiver: Receiver,
        function: Any,
        data: WorkerIterator,
        epoch: int,
        loop: int,
        start: tuple[int, int, bool],
    ):
        self._receiver, self._function, self._data = receiver, function, data
        self._epoch, self._loop, self._start = epoch, loop, start

    def run(self, worker: Worker) -> None:
        """See `worker.Job`."""
        pipelines = worker.reader.lend(self._data, *self._start)
        cursors = [list(pipeline.cursor) for pipeline in pipelines]
        with tf.device(f"{worker.device}/device:CPU:0"):
            handles = tf.stack(
                tf.nest.flatten([pipeline[1:] for pipeline in pipelines], expand_composites=True)
            )
            arguments = (
                tf.constant([self._epoch, worker.index, self._loop], tf.int64),
                tf.constant(cursors, tf.int64),
            )
        after: list[list[int]] | None
        try:
            after = self._call(worker, *arguments, handles) or cursors
        except tf.errors.OutOfRangeError:
            after = self._receiver.ran_out(self._epoch, worker.index, self._loop)
        if after is not None:
            moved = [one.at(Cursor(*cursor)) for one, cursor in zip(pipelines, after, strict=True)]
            worker.reader.give_back(self._data, moved)

    def _call(self, worker: Worker, *arguments: tf.Tensor) -> list[list[int]] | None:
        executor = compat.detached_executor()
        try:
            with (
                self._receiver.launching(worker.index, self._loop) as is_wanted,
                compat.executing_on(executor),
            ):
                if not is_wanted:
                    return None
                cursors = self._function(*arguments)
            executor.wait()
        finally:
            executor.clear_error()
        return cursors.numpy().tolist()

    def lost(self, worker: Worker) -> None:
        """See `worker.Job`."""
        self._receiver.worker_lost(worker.index)

    def failed(self, worker: Worker, error: Exception) -> None:
        """See `worker.Job`."""
        self._receiver.push_failed(worker.index, self._epoch, error)
