"""What does the chief know of one worker, and who is told of it?"""

from __future__ import annotations

import queue
from typing import Any, Protocol

import tensorflow as tf

from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.parameter_server.data.shard_reader import ShardReader

_MOST_CONSTANTS = 1024


class Job(Protocol):
    """What a worker's thread does next."""

    def run(self, worker: Worker) -> None:
        """Runs on the worker's thread, with the worker as TensorFlow's device."""
        ...

    def lost(self, worker: Worker) -> None:
        """The worker did not do it, and is not there for whoever gave the job until it joins again."""
        ...

    def failed(self, worker: Worker, error: Exception) -> None:
        """Whoever gave the job cannot go on; the worker is not to blame, and is lost to the job all the same."""
        ...


class Owner(Protocol):
    """Whoever gives jobs to workers at present."""

    def worker_lost(self, index: int) -> None:
        """A worker died."""
        ...

    def worker_joined(self, index: int) -> None:
        """A worker is there again, or answers again."""
        ...

    def may_lose(self, index: int) -> bool:
        """Asked repeatedly about a worker that is leaving. Returns whether others can repeat its unfinished jobs."""
        return True

    def failed(self, error: Exception) -> None:
        """Training cannot go on."""
        ...

    def suspend(self) -> None:
        """Somebody else gives jobs until this one takes over again; what it gave before is still done."""
        ...


class Worker:
    """One worker, as the chief sees it.

    Attributes:
        index: Index of the worker.
        task: `Task` of the cluster.
        device: Device on which its functions run.
        reader: The iterators it has open.
        constants: Small tensors that were sent to it before, by value.
        cache: The program for which it has fetched variables, and those; or None.
        inbox: Jobs of the thread that computes.
        to_fetch: Jobs of the thread that fetches.
        jobs: What the two threads do now; the fetching one under True.
        free_since: When it had done its last push, in Unix seconds; None before that.
    """

    def __init__(self, index: int):
        self.index = index
        self.task = Task("worker", index)
        self.device = f"/job:worker/replica:0/task:{index}"
        self.inbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.to_fetch: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.jobs: dict[bool, Job] = {}
        self.forget()

    def forget(self) -> None:
        """Drops everything that lived on it."""
        self.reader = ShardReader(f"{self.device}/device:CPU:0")
        self.constants: dict[int | tuple[int, ...], tf.Tensor] = {}
        self.cache: tuple[Any, list] | None = None
        self.free_since: float | None = None

    def constant(self, value: int | tuple[int, ...]) -> tf.Tensor:
        """Returns an int64 tensor on the worker; a recent value is not sent again."""
        tensor = self.constants.get(value)
        if tensor is None:
            if len(self.constants) >= _MOST_CONSTANTS:
                self.constants.clear()
            with tf.device(f"{self.device}/device:CPU:0"):
                tensor = tf.constant(value, tf.int64)
            self.constants[value] = tensor
        return tensor


class Probe:
    """Finds out whether a worker is alive: its failure is treated like that of any job."""

    def run(self, worker: Worker) -> None:
        """See `Job`."""
        worker.constants.clear()
        worker.constant(0)

    def lost(self, worker: Worker) -> None:
        """See `Job`."""

    def failed(self, worker: Worker, error: Exception) -> None:
        """See `Job`."""
