"""Measures each worker's own time in a step, and sends it to the others with the step's last sum."""

from __future__ import annotations

import dataclasses
import itertools
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat, graph_times
from tfdist_ext._src.collectives.host_ops import HOST, HostCollectives

# The fields of a `Report` after its seconds.
NUM_FLAGS = 3


class Report(NamedTuple):
    """What a worker tells about a step. In the sum over all workers, `seconds` has an entry for each.

    Attributes:
        seconds: Its own time.
        objects: Whether it needs even shares.
        is_first: See `Timing`.
        compiles: See `Timing`.
    """

    seconds: Any
    objects: bool
    is_first: bool
    compiles: bool

    @classmethod
    def of_all(cls, seconds: np.ndarray, flags: np.ndarray) -> Report:
        """Returns the sum, given each worker's time and the sums of the other fields."""
        return cls(seconds.tolist(), *(flags > 0).tolist())


@dataclasses.dataclass(frozen=True)
class Measured:
    """A step that has run.

    Attributes:
        report: The sum of the workers' reports.
        batch_size: The size of its global batch.
    """

    report: Report
    batch_size: int


class Meter:
    """Measures one kind of step.

    A worker's time runs from the end of the previous step's collectives until its gradients are ready, without the
    time that it waited for collectives or for its batch.

    Args:
        extended: The strategy's extended object.
    """

    def __init__(self, extended: Any):
        self._extended = extended
        self._host: HostCollectives = extended.groups.data
        self._sums: dict[tf.DType, tf.Variable] = {}
        self._pending: tuple[tf.Variable, int] | None = None
        self._tail_seconds = 0.0

    def begin_on(self, data: Any) -> tuple[tf.Tensor, Any]:
        """Returns the time at which a batch has arrived, and the batch for what begins afterwards."""
        if compat.is_op_determinism_enabled():  # TensorFlow then refuses to tell the time.
            return tf.constant(np.inf, tf.float64), data
        began = graph_times.time_after(data)
        return began, graph_times.begun_after(began, data)

    def report(
        self,
        began: tf.Tensor,
        rows: tf.Tensor,
        values: Sequence[Sequence[Any]],
        describe: Callable[[float, int, bool], Report],
    ) -> list[tf.Tensor]:
        """Returns one more value to sum, for each local replica.

        Args:
            began: From `begin_on`.
            rows: The number of examples of each replica.
            values: The step's other values, the last of which sets the dtype.
            describe: Takes the measured time, the worker's number of examples, and whether this is the first run.
        """
        dtype, count, own = values[-1][0].dtype, self._extended.num_workers, self._extended.worker_index
        length, runs = count + NUM_FLAGS, itertools.count(tf.executing_eagerly())
        if dtype not in self._sums:
            zeros = np.zeros(length, dtype.as_numpy_dtype)
            self._sums[dtype] = self._extended.make_own_variable(zeros, "worker_seconds", HOST)

        def measure(began: float, rows: np.ndarray) -> np.ndarray:
            seconds = time.time() - began - self._host.seconds_waited_since(began) + self._tail_seconds
            report = describe(float(seconds), int(rows[own::count].sum()), not next(runs))
            self._pending = self._sums[dtype], int(rows.sum())
            vector = np.zeros(length, dtype.as_numpy_dtype)
            vector[own], vector[count:] = report.seconds, report[1:]
            return vector

        ready = tf.nest.flatten(values, expand_composites=True)
        with tf.device(HOST), tf.control_dependencies(list(filter(tf.is_symbolic_tensor, ready))):
            vector = tf.reshape(tf.numpy_function(measure, [began, rows], dtype), [length])
            return [vector, *(tf.zeros_like(vector) for _ in values[-1][1:])]

    def keep(self, total: tf.Tensor) -> None:
        """Stores the sum of `report` for `take`."""
        with tf.device(HOST):
            self._sums[total.dtype].assign(total, read_value=False)

    def take(self) -> Measured | None:
        """Returns the latest step unless it has been taken. Call it when the worker is ready for the next one."""
        if self._pending is None:
            return None
        (variable, size), self._pending = self._pending, None
        self._tail_seconds = time.time() - self._host.waited_until
        total, count = variable.numpy(), self._extended.num_workers
        return Measured(Report.of_all(total[:count], total[count:]), size)

    def forget(self) -> None:
        """Drops the latest step."""
        self._pending, self._tail_seconds = None, 0.0
