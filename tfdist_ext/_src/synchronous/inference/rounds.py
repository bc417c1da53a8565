"""Runs the batches of a loop in rounds. The workers meet after each, and Keras sees it as one execution."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Iterator
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.step import packing
from tfdist_ext._src.step.loop.epochs import Execution
from tfdist_ext._src.synchronous import same_input
from tfdist_ext._src.synchronous.inference.local_step import LocalStep
from tfdist_ext._src.synchronous.inference.results import Results
from tfdist_ext._src.synchronous.inference.sources import Source
from tfdist_ext._src.synchronous.pacing.meter import NUM_FLAGS, Report

# Bounds the pauses of the progress bar, and how late a lost worker is noticed.
ROUND_SECONDS = 0.5
_ROUND_BYTES = 8 << 20
# The first batches can be unusually fast, because they were prefetched.
_GROWTH = 16
# The record of a worker whose input has failed. All others propose a positive size.
_NUM_FIELDS = 5
_FAILED = (0,) * (_NUM_FIELDS + 1 + NUM_FLAGS)


@dataclasses.dataclass
class Round:
    """A finished round. It stands for the iterator of an execution, and for its only batch.

    Attributes:
        result: What Keras' step function returns for it.
    """

    result: Any
    _is_read: bool = False

    def __next__(self) -> Round:
        if self._is_read:
            raise StopIteration
        self._is_read = True
        return self


def next_size(size: int, seconds: float, bytes_per_batch: float, period: int) -> int:
    """Returns the number of batches for the next round, a multiple of `period`.

    Example:
        >>> next_size(32, seconds=0.25, bytes_per_batch=1000, period=3)
        63
    """
    limit = min(
        size * min(_GROWTH, ROUND_SECONDS / max(seconds, 1e-9)), _ROUND_BYTES / max(bytes_per_batch, 1)
    )
    return max(1, int(limit) // period) * period


class Rounds:
    """The rounds of one `evaluate` or `predict`, on every worker."""

    def __init__(self, kind: str, step: LocalStep, source: Source, results: Results):
        self._kind, self._step, self._source, self._results = kind, step, source, results
        self._group = step.model.distribute_strategy.extended.data_group
        self._first = self._count = 0
        self._size, self._began = source.period, 0.0
        # What the round has had so far: the examples of this worker and of all, the largest batch, and the time.
        self._num_own = self._num_all = self._batch_size = 0
        self._seconds, self._shares = 0.0, step.pace.shares

    def run(self, executions: Iterator[Execution]) -> Iterator[Execution]:
        """Computes the batches of Keras' executions, and yields an execution for each round."""
        early_end = None
        try:
            for begin, end, iterator in executions:
                for number in range(begin, end + 1):
                    try:
                        element = self._source.read(iterator, number)
                    except tf.errors.OutOfRangeError:
                        if number == begin:
                            raise
                        break
                    except tf.errors.OpError as error:
                        if self._group is not None and self._source.reads_alone:
                            with contextlib.suppress(errors.TfdistError):
                                self._meet(_FAILED, compat.cause_in(error.message))
                        raise
                    if self._count - self._first == self._size:
                        yield self._end_round(is_last=False)
                    self._compute(element)
        except tf.errors.OutOfRangeError as error:
            early_end = error.message
        last = self._end_round(is_last=True)
        if self._count:
            yield last
        if early_end is not None:  # Keras learns the length from it, or warns.
            raise tf.errors.OutOfRangeError(None, None, early_end)

    def _compute(self, element: list[tf.Tensor] | None) -> None:
        if self._count == self._first:
            self._results.begin_round()
            self._began = time.monotonic()
            self._num_own, self._num_all, self._seconds, self._shares = 0, 0, 0.0, self._step.pace.shares
        began = time.monotonic()
        if element is not None:
            self._results.add(self._count, self._step(element))
        self._count += 1
        if self._step.pace.meter is not None:
            rows = self._source.rows
            self._seconds += time.monotonic() - began
            self._num_own += sum(rows[self._group.rank :: self._group.size])
            self._num_all, self._batch_size = self._num_all + sum(rows), max(self._batch_size, sum(rows))

    def _report(self) -> tuple[int, ...]:
        """Returns this worker's `Report` in microseconds, as if it had computed exactly its share of the round."""
        step, weights = self._step, self._shares.weights
        report = step.pace.report(
            self._seconds, self._num_own, not step.num_rounds, step.model.jit_compile, None
        )
        step.num_rounds += 1
        share = self._num_all * weights[self._group.rank] / sum(weights)
        return round(1e6 * report.seconds * share / max(self._num_own, 1)), *map(int, report[1:])

    def _end_round(self, is_last: bool) -> Execution:
        source, group = self._source, self._group
        num_bytes = self._results.bytes_per_batch * (1 if group is None else group.size) / source.period
        self._size = next_size(self._size, time.monotonic() - self._began, num_bytes, source.period)
        if group is not None:
            own = self._size, source.digests, source.sizes, self._count, is_last, *self._report()
            records, seconds, flags = np.split(self._meet(own), [_NUM_FIELDS, _NUM_FIELDS + 1], axis=1)
            self._compare(records[:, 1:])
            self._size, pace = int(records[:, 0].min()), self._step.pace
            if pace.meter is not None and pace.live is not None and self._count:
                pace.observe(Report.of_all(seconds[:, 0] / 1e6, flags.sum(0)), self._shares, self._batch_size)
        first, self._first = self._first, self._count
        return first, self._count - 1, Round(self._results.combine())

    def _meet(self, own: tuple[int, ...], cause: str = "") -> np.ndarray:
        """Returns the records of all workers. Raises `PeerInputError` if the input of any has failed."""
        group = self._group
        records = np.stack(group.all_gather(np.array(own, np.int64), name=f"{self._kind}/round"))
        if records[:, 0].all():
            return records
        rank = int(records[:, 0].argmin())
        cause = group.all_gather_bytes(cause.encode(), name=f"{self._kind}/failure")[rank].decode()
        task, own_task = group.task_names[rank], group.task_names[group.rank]
        raise errors.PeerInputError(
            f"{task} no longer reads the dataset that {own_task} is reading: its input failed ({cause}).",
            task=task,
            collective=f"{self._kind}/round",
            step=group.step,
        )

    def _compare(self, records: np.ndarray) -> None:
        for task, differs in zip(self._group.task_names, records != records[0], strict=True):
            if differs.any() and self._kind == "predict":
                raise same_input.different_inputs(self._group.task_names[0], task)
            if differs.any():
                raise same_input.different_batches(
                    packing.DIFFERENT_SIZES if differs[1:].any() else packing.DIFFERENT_EXAMPLES
                )
