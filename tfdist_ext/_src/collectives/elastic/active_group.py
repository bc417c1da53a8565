"""Presents the workers that currently train as a group of all workers, so that traced steps outlive generations.

Absent workers contribute nothing, like replicas with an empty batch. The results of a transaction's collectives are
logged, so that a worker which lost a peer in the middle of it can finish it as the others did.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Sequence
from typing import Any

import numpy as np

from tfdist_ext._src.base import errors
from tfdist_ext._src.collectives.future import Future
from tfdist_ext._src.collectives.hosts import Hosts
from tfdist_ext._src.collectives.process_group import ProcessGroup

CUSTOM_LOOP = (
    "Custom training loops are unsupported when elastic workers regroup in place. Use `model.fit`, or pass "
    "`Elastic(..., restart=True)` and start the job with `tfdist-ext run --elastic`."
)


@dataclasses.dataclass
class Log:
    """The workers that ran a transaction, and the resulting arrays of each of its collectives."""

    workers: tuple[int, ...]
    results: list[list[np.ndarray]] = dataclasses.field(default_factory=list)

    def broadcast(self, group: ProcessGroup) -> Log:
        """Returns the log of the group's first task."""
        specs = [[(array.dtype.name, array.shape) for array in arrays] for arrays in self.results]
        own = b"" if group.rank else json.dumps([self.workers, specs]).encode()
        workers, specs = json.loads(group.all_gather_bytes(own, name="elastic/log")[0])
        given = (
            [[np.empty(shape, dtype) for dtype, shape in one] for one in specs]
            if group.rank
            else self.results
        )
        return Log(
            tuple(workers), [[group.broadcast(x, name="elastic/result") for x in one] for one in given]
        )


class ActiveGroup:
    """The part of `ProcessGroup` that steps use, over all workers of TF_CONFIG.

    Attributes:
        rank: This worker's position.
        size: The number of workers, present or not.
        task_names: Their names.
        hosts: Their hosts according to their addresses, which do not change when a worker is replaced.
        step: See `ProcessGroup`.
        previous: The log of the last committed transaction, until all workers are known to have committed it.
    """

    last_failure: errors.CollectiveError | None = None

    def __init__(self, rank: int, task_names: Sequence[str], hosts: Hosts):
        self.rank, self.size, self.task_names = rank, len(task_names), tuple(task_names)
        self.hosts = hosts
        self.step: int | None = None
        self.previous: Log | None = None
        self._group: ProcessGroup | None = None
        self._log: Log | None = None
        self._position = 0
        self._first: Future | None = None

    @property
    def workers(self) -> tuple[int, ...]:
        """The workers that run the open transaction."""
        if self._log is None:
            raise NotImplementedError(CUSTOM_LOOP)
        return self._log.workers

    @property
    def members(self) -> ProcessGroup | None:
        """The group of the open transaction, or None if it is a replay."""
        return self._group

    def begin(self, group: ProcessGroup | None, log: Log) -> None:
        """Opens a transaction on a group of `log.workers`, or without a group replays `log`."""
        self._group, self._log, self._position, self._first = group, log, 0, None
        if group is not None:
            group.step = self.step

    def end(self, *, is_committed: bool) -> None:
        """Closes the transaction."""
        if is_committed:
            self.previous = self._log
        self._group = self._log = self._first = None

    def submit_all_reduce(self, buffer: np.ndarray, *, name: str, reduction: str = "sum") -> Future:
        """See `ProcessGroup`."""
        if (logged := self._next_logged()) is not None:
            buffer[:] = logged[0]
            future = Future(lambda _: TimeoutError())
            future.set_result(buffer)
            return future
        assert self._group is not None and self._log is not None
        self._log.results.append([buffer])
        return self._watched(self._group.submit_all_reduce(buffer, name=name, reduction=reduction))

    def all_reduce(self, array: np.ndarray, *, name: str) -> np.ndarray:
        """See `ProcessGroup`."""
        buffer = np.array(array, order="C").reshape(-1)
        return self.submit_all_reduce(buffer, name=name).result().reshape(np.shape(array))

    def all_gather(self, array: np.ndarray, *, name: str) -> list[np.ndarray]:
        """See `ProcessGroup`. The arrays of absent workers are empty."""
        arrays = self._next_logged()
        if arrays is None:
            assert self._group is not None and self._log is not None
            arrays = list(self._watched(self._group.submit_all_gather(array, name=name)).result())
            self._log.results.append(arrays)
        by_worker = dict(zip(self.workers, arrays, strict=True))
        return [by_worker.get(worker, array[:0]) for worker in range(self.size)]

    def abandon_all(self, prefix: str, reason: str) -> None:
        """Does nothing: elastic input has no streams of its own."""

    def __getattr__(self, name: str) -> Any:
        if callable(getattr(ProcessGroup, name, None)) and not name.startswith("_"):
            raise NotImplementedError(CUSTOM_LOOP)
        raise AttributeError(name)

    def _next_logged(self) -> list[np.ndarray] | None:
        if self._log is None:
            raise NotImplementedError(CUSTOM_LOOP)
        self._position += 1
        return self._log.results[self._position - 1] if self._group is None else None

    def _watched(self, future: Future) -> Future:
        """Frees the previous log's buffers once a collective shows that all workers have moved on."""
        assert self._group is not None
        if self._first is None:
            self._first = future
        elif self._first.done() and self._group.size > 1 and self._group.last_failure is None:
            self.previous = None
        return future
