"""When did each part of a step end?

The graph of a step takes the times itself: a host function would cost more than all the rest of it. Python fetches them
with the logs, and looks at them every two seconds. Where one call of Keras runs several steps, which has no place for
them, they are written into a small variable instead.
"""

from __future__ import annotations

import contextlib
import math
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import events, graph_times
from tfdist_ext._src.step.keras import fit_events
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage
from tfdist_ext._src.synchronous import backends
from tfdist_ext._src.synchronous.steps import step_times
from tfdist_ext._src.synchronous.steps.link_reports import LinkReports

_HOST = "/device:CPU:0"
_WIDTH = len(step_times.MARKS)
# So many steps of one call are told apart, and no more.
_NUM_KEPT = 256
_MOST_CALLS = 1000
_READ_EVERY_SECONDS = 2.0
_LINKS_EVERY_SECONDS = 5.0


class StepClock:
    """Times the training steps of a strategy and tells them as events `steps_timed`.

    Args:
        extended: `SynchronousExtended` of the strategy.
    """

    def __init__(self, extended):
        self._extended = extended
        self._rows: Any = None
        self._count: Any = None
        self._num_told = 0
        # Begin and end of each call, and what its graph returned of its times.
        self._calls: list[tuple[float, float, Sequence[tf.Tensor]]] = []
        self._fetched: Sequence[tf.Tensor] = ()
        # This worker's share in each call, unless the strategy's are always even.
        self._shares: list[float] = []
        # For each call that traced its step: when it was called, and when tracing ended.
        self._traces: list[step_times.Interval] = []
        self._steps_of: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._described: weakref.WeakSet[loops.Loop] = weakref.WeakSet()
        self._read_at = self._traced_at = self._links_told_at = 0.0
        self._links = LinkReports()

    # --- in the graph --------------------------------------------------------------------------------------------
    def new_step(self, of_several: bool) -> StepMarks:
        """Returns what the step that is being traced tells its times.

        Args:
            of_several: Whether one call of Keras runs several steps.
        """
        several_workers = self._extended.num_workers > 1
        # The host is ahead of its GPUs, and must not wait for them to tell the time.
        on_host = all("CPU" in device.upper() for device in self._extended.worker_devices)
        if not of_several:
            return StepMarks(self._note_trace, several_workers, on_host)
        if not on_host:
            return StepMarks()
        if self._rows is None:
            make = self._extended.make_own_variable
            self._rows = make(np.zeros([_NUM_KEPT, _WIDTH]), "step_times", _HOST)
            self._count = make(np.zeros([], np.int64), "num_steps_timed", _HOST)
        return WrittenMarks(self._note_trace, several_workers, self._rows, self._count)

    def _note_trace(self) -> None:
        self._traced_at = time.time()

    # --- in Python -----------------------------------------------------------------------------------------------
    def note(self, fetched: Sequence[tf.Tensor]) -> None:
        """Takes what the graph of the present call returned of its times."""
        self._fetched = fetched

    def timed(self, function: Callable[[Any], Any], model) -> Callable[[Any], Any]:
        """Returns Keras' train function of a model, which notes when it is called."""
        is_met, pacing = False, self._extended.pacing

        def call(iterator):
            nonlocal is_met
            # Inside the caller's graph, no step runs and the times are symbolic.
            if not tf.executing_eagerly():
                return function(iterator)
            if not is_met:  # Asking each time would cost more than all the rest here.
                self._meet(model)
                is_met = True
            self._fetched = ()
            began = time.time()
            logs = function(iterator)
            ended = time.time()
            if began < self._traced_at <= ended:
                self._traces.append((began, self._traced_at))
            # A step that was traced first did not wait for its batch all that time.
            self._calls.append((max(began, self._traced_at), ended, self._fetched))
            if pacing.request.may_be_uneven:
                self._shares.append(pacing.own_share)
            # By the clock all workers look at the same time: they wait for whoever does, and should not take turns.
            if (
                ended // _READ_EVERY_SECONDS != self._read_at // _READ_EVERY_SECONDS
                or len(self._calls) >= _MOST_CALLS
            ):
                self.tell(model)
            return logs

        return call

    def tell(self, model, ends_epoch: bool = False) -> None:
        """Tells the steps of a model that nobody was told of yet.

        Args:
            model: The model.
            ends_epoch: Whether its last call may have run fewer steps than the others.
        """
        calls, links = self._calls, self._extended.take_link_times()
        traces, self._traces = self._traces, []
        shares, self._shares = self._shares, []
        self._calls, self._read_at = [], time.time()
        if not calls:
            return
        self._meet(model)
        loop = loops.current()
        if loop is not None and loop.kind == "fit" and loop.model is model and loop not in self._described:
            self._described.add(loop)
            _describe(loop)
        if self._rows is None and not calls[-1][2]:
            began, ended, marks = self._told_apart(calls, model, ends_epoch)
        else:
            began, ended, marks = self._marks_of(calls)
        if len(began):
            first = self._steps_of[model] + 1
            self._steps_of[model] += len(began)
            began, startup = step_times.without_startup(began, marks, traces)
            self._links.add_steps(len(began), float(np.sum(ended - began)))
            fields = step_times.divided(began, ended, marks, links)
            if any(share != 1 for share in shares):
                of_call = np.searchsorted([call[1] for call in calls], (began + ended) / 2)
                fields["shares"] = np.take(shares, of_call, mode="clip")
            events.emit(
                "steps_timed", task=self._extended.task_name, first=first, began=began, ended=ended,
                startup_seconds=startup, **fields,
            )  # fmt: skip
        if self._read_at - self._links_told_at >= _LINKS_EVERY_SECONDS:
            self._tell_links()

    def end_fit(self) -> None:
        """Reports the remaining messages of a `fit`, so that they are not mixed with those before the next one."""
        self._tell_links()
        self._links, self._links_told_at, self._read_at = LinkReports(), 0.0, 0.0

    def count_from_optimizer(self, model: keras.Model) -> None:
        """Renumbers the steps of a model whose state was replaced."""
        self._steps_of[model] = _num_taken(model) - len(self._calls)

    def _meet(self, model) -> None:
        """Counts the steps of a model from those that it has taken before."""
        if model not in self._steps_of:
            self._steps_of[model] = _num_taken(model)

    def _told_apart(self, calls, model, ends_epoch: bool) -> tuple[Any, Any, Any]:
        """Returns what `_marks_of` does where the graph took no times: each call's steps are alike then."""
        num_each = int(model.steps_per_execution)
        num_steps = num_each * len(calls)
        if ends_epoch and num_each > 1 and model.optimizer is not None:
            taken = _num_taken(model) - self._steps_of[model]
            num_steps = min(max(taken, num_steps - num_each + 1), num_steps)
        began, ended = step_times.evenly(
            [call[0] for call in calls], [call[1] for call in calls], num_steps, num_each
        )
        marks = np.full([num_steps, _WIDTH], np.nan)
        marks[:, -1] = 0
        return began, ended, marks

    def _marks_of(self, calls) -> tuple[Any, Any, Any]:
        """Returns begin, end and marks of each step."""
        if self._rows is None or calls[-1][2]:
            marks = [_row_of(fetched) for _, _, fetched in calls]
            return (
                np.array([call[0] for call in calls]),
                np.array([call[1] for call in calls]),
                np.array(marks),
            )
        count, rows = int(self._count.numpy()), self._rows.numpy()
        num_new = min(count - self._num_told, _NUM_KEPT)
        marks = rows[np.arange(count - num_new, count) % _NUM_KEPT]
        self._num_told = count
        return *_edges(calls, marks[:, 3]), marks

    def _tell_links(self) -> None:
        self._links_told_at = self._read_at
        if group := self._extended.timed_group:
            self._links.emit(group, self._extended.backend == backends.RING_DESCRIPTION)


class StepTimes(Participant):
    """Reports the remaining steps of an epoch before the callbacks see its end."""

    stage = Stage.TIMING

    def __init__(self, clock: StepClock, model: keras.Model):
        self._clock, self._model = clock, model

    def running(self) -> contextlib.AbstractContextManager[object]:
        """See `Participant`."""
        return fit_events.reporting_end()

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int, logs: Logs) -> Iterator[None]:
        """See `Participant`."""
        self._clock.tell(self._model, ends_epoch=True)
        yield

    @contextlib.contextmanager
    def ending(self, logs: Logs) -> Iterator[Logs]:
        """See `Participant`."""
        self._clock.end_fit()
        yield logs


def _describe(loop: loops.Loop) -> None:
    """Describes a `fit` whose step has been traced."""
    strategy: Any = loop.strategy
    extended, options = strategy.extended, []
    # On GPUs, computation is not timed, and the options for less traffic would replace NCCL.
    is_timed = extended.num_workers > 1 and all("CPU" in device.upper() for device in extended.worker_devices)
    is_replicated = (
        is_timed and extended.groups.layout.workers_per_copy == 1 and fit_events.is_undivided(loop.model)
    )
    if is_replicated and strategy.transfer_dtype is None and not extended.compression_residuals:
        options = ["transfer_dtype", "compression"] if strategy.elastic_job is None else []
    phases = ["communication"] if is_replicated and strategy.is_leader else []
    group = extended.timed_group
    fit_events.describe(
        loop, num_workers=extended.num_workers, traffic_options=options, overhead_phases=phases,
        num_hosts=group.hosts.count if group else None,
        may_shard_files=extended.num_workers > 1 and not extended.may_resize,
    )  # fmt: skip


def _num_taken(model) -> int:
    """Returns how many steps a model has taken: one that was restored counts on from its checkpoint."""
    return 0 if model.optimizer is None else int(keras.ops.convert_to_numpy(model.optimizer.iterations))


def _row_of(fetched: Sequence[tf.Tensor]) -> list[float]:
    """Returns the marks of one step, whose graph returned one tensor or none: some of the times, and the rows."""
    *times, rows = fetched[0].numpy().tolist() if fetched else [0.0]
    return [*times, *[math.nan] * (_WIDTH - 1 - len(times)), rows]


def _edges(calls, applied: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns begin and end of steps, of which one call runs several: each begins where the one before has ended."""
    ends = np.array([call[1] for call in calls])
    of_call = np.minimum(np.searchsorted(ends, applied), len(calls) - 1)
    is_last = np.append(of_call[1:] != of_call[:-1], True)[: len(applied)]
    ended = np.where(is_last, np.maximum(applied, ends[of_call]), applied)
    is_first = np.append(True, is_last[:-1])[: len(applied)]
    before = np.append(0.0, ended[:-1])[: len(applied)]
    return np.where(is_first, np.array([call[0] for call in calls])[of_call], before), ended


class StepMarks:
    """The times of one step, while it is traced.

    Args:
        on_end: Called when the step is traced.
        several_workers: Whether others note when gradients are computed and summed: they are sent then.
        on_host: Whether all that is computed is, so that taking the time delays nothing.

    Attributes:
        fetched: What the graph is to return.
    """

    def __init__(
        self,
        on_end: Callable[[], None] | None = None,
        several_workers: bool = True,
        on_host: bool = True,
    ):
        self._on_end, self._several_workers, self._on_host = on_end, several_workers, on_host
        self.fetched: list[tf.Tensor] = []

    def begin_on(self, data):
        """Takes the time when the batch is there; returns it for those who begin afterwards."""
        if self._on_end is None or not self._on_host:
            return data
        self.fetched.append(graph_times.time_after(data))
        return graph_times.begun_after(self.fetched[-1], data)

    def after(self, structure) -> None:
        """Takes the time when all tensors of a structure are there."""
        if self._on_end is not None and self._on_host and not self._several_workers:
            self.fetched.append(graph_times.time_after(structure))

    def end(self, rows) -> None:
        """Ends the step.

        Args:
            rows: Tensor, whose sum is the rows of the global batch.
        """
        if self._on_end is not None:
            with tf.device(_HOST):  # Python looks at it: several tensors would cost more.
                num_rows = tf.cast(tf.reduce_sum(rows), tf.float64)
                self.fetched = [tf.stack([*self.fetched, num_rows])]
            self._on_end()


class WrittenMarks(StepMarks):
    """Times that the graph writes into a variable."""

    def __init__(self, on_end, several_workers: bool, rows: tf.Variable, count: tf.Variable):
        super().__init__(on_end, several_workers)
        self._rows, self._count = rows, count
        self._num_operations = len(_operations())

    def end(self, rows) -> None:
        """See `StepMarks`."""
        assigned = [
            op for op in _operations()[self._num_operations :] if op.type != "NoOp" and not op.outputs
        ]
        applied = graph_times.time_after(assigned)
        unknown = [tf.constant(np.nan, tf.float64)] * (_WIDTH - 2 - len(self.fetched))
        with tf.device(_HOST):
            num_rows = tf.cast(tf.reduce_sum(rows), tf.float64)
            times = tf.stack([*self.fetched, *unknown, applied, num_rows])
            number = self._count.assign_add(1, read_value=True) - 1
            self._rows.scatter_update(tf.IndexedSlices(times, number % _NUM_KEPT))
        self.fetched = []
        if not tf.executing_eagerly() and self._on_end is not None:
            self._on_end()


def _operations() -> list:
    return [] if tf.executing_eagerly() else tf.compat.v1.get_default_graph().get_operations()
