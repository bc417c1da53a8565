"""Replaces each draw of a step by the part of one device's draw that belongs to the replica's examples."""

from __future__ import annotations

import collections
import contextlib
import contextvars
import dataclasses
import itertools
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import draw_layouts
from tfdist_ext._src.step.analysis.draw_plan import FIRST_AXIS, INDEPENDENT, WHOLE, DrawPlan, Placement
from tfdist_ext._src.step.analysis.trace import Trace
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.keras import differences, replica_collectives
from tfdist_ext._src.step.keras.draws import compiling, stateful
from tfdist_ext._src.step.keras.draws.slicing import Draw, Range
from tfdist_ext._src.step.padding import Unmaskable
from tfdist_ext._src.step.plan import DRAW_AT_ONCE, UNPLACED, Communicates, DiffersFromAnalysis, UnplacedDraw
from tfdist_ext._src.step.replica_state import ReplicaState

_MAX_SLICES = 8


@dataclasses.dataclass(frozen=True)
class Span:
    """The position of a part in the global batch. The numbers are int64 scalars.

    Attributes:
        size: Its number of examples.
        start: The number of examples before it, if that is known.
        total: The size of the global batch, if that is known.
        is_read_apart: Scalar bool, whether the examples of other parts may have other shapes; None if they cannot.
    """

    size: tf.Tensor
    start: tf.Tensor | None = None
    total: tf.Tensor | None = None
    is_read_apart: tf.Tensor | None = None

    @classmethod
    def among(cls, rows: tf.Tensor, index: int | tf.Tensor, is_read_apart: tf.Tensor | None = None) -> Span:
        """Returns the span of one part, given the sizes of all. An empty one computes on a placeholder example."""
        return cls(
            tf.maximum(rows[index], 1), tf.reduce_sum(rows[:index]), tf.reduce_sum(rows), is_read_apart
        )


class PartDraws:
    """The draws of one run of a step on a part of the batch.

    Args:
        plan: See below.
        span: The position of the part.
        streams: The state of stateful draws. It is given only where a step can also run on the whole batch instead.

    Attributes:
        plan: The placements, or None if they are unknown.
        lacks_span: Whether a draw has used an independent stream, because the span was incomplete.
    """

    def __init__(self, plan: DrawPlan | None, span: Span, streams: stateful.Streams | None = None):
        self.plan, self._span, self._streams = plan, span, streams
        self._counts: collections.Counter[Hashable] = collections.Counter()
        self._expected: dict[Hashable, int] = {}
        self._is_eager = tf.executing_eagerly()
        self.lacks_span = False

    @contextlib.contextmanager
    def intercepting(self) -> Iterator[None]:
        """Encloses the step.

        Raises:
            DiffersFromAnalysis: The step has made other draws than when it was analyzed.
        """
        token = _current.set(self)
        try:
            with (
                compat.intercepting_operations(compat.RANDOM_FUNCTIONS, self._draw),
                self._streams.intercepting() if self._streams else compat.generators_without_replicas(),
                compat.tracing_inner_functions_anew()
                if self.plan and self.plan.is_in_functions
                else contextlib.nullcontext(),
            ):
                yield
        finally:
            _current.reset(token)
        if any(count not in (1, self._counts[key]) for key, count in self._expected.items()):
            raise DiffersFromAnalysis

    def _draw(self, name: str, operation: Callable[..., tf.Tensor], arguments: dict[str, Any]) -> tf.Tensor:
        given, replica = Draw(name, operation, arguments), replica_state.current_replica()
        if replica is None or (tf.executing_eagerly() and not self._is_eager):
            return given()
        placement = WHOLE if replica.has_whole_batch else self._placement(given)
        draw, finish = self._streams.resolve(given) if self._streams else (given, None)
        if placement.axis is None and not placement.is_independent:
            return draw() if finish is None else finish(draw(), draw.shape)
        if not draw.name.startswith("stateless"):
            return _stateful(draw, replica)
        # Branches and loops, micro-batches and pushes cannot communicate.
        is_outermost = self._is_eager or tf.compat.v1.get_default_graph() is replica.capture.graph
        can_count = is_outermost and replica.stream_index is None
        # A generator that was not captured advances by the size of the part.
        is_local = placement.is_stateful and finish is None
        if placement.axis is not None and not is_local and (can_count or not placement.is_counted):
            result, length = self._part(draw, placement.axis, placement, replica)
            self.lacks_span |= finish is not None and self._span.total is None  # The counter advances by it.
            return result if finish is None else finish(result, draw.resized(placement.axis, length))
        is_kernel = draw.name != name
        if not is_kernel or stateful.is_reproducible(arguments.get("seed"), compiling.uses_xla()):
            self.leave_unplaced(placement)
        stream = stream_of(replica)
        # Generators have a seed per replica. An integer seed may define a constant.
        if self.plan is None and finish is None:
            is_batch = tf.reduce_any(tf.cast(draw.shape[:1], tf.int64) == self._span.size)
            stream = tf.cast(stream, tf.int64) * tf.cast(is_batch, tf.int64)
        result = draw.in_stream(stream)()
        return result if finish is None else finish(result, draw.shape)

    def leave_unplaced(self, placement: Placement) -> None:
        """Has the step run on the whole batch if that is possible, and else notes the difference."""
        reason = UNPLACED.format(compat.drawing_place())
        if self._streams is not None and not placement.is_of_replica:
            raise UnplacedDraw(reason)
        differences.note(
            f"{reason}, so each replica draws its own",
            "draw them with `keras.random` for the whole batch at once, or declare "
            '`@tfdist_ext.batch.reduction("global")`',
        )

    def _placement(self, draw: Draw) -> Placement:
        plan, line = self.plan or DrawPlan(), compat.drawing_line()
        if plan.is_implied:
            return FIRST_AXIS if line.is_of_keras_layer and draw.static_shape.rank != 0 else WHOLE
        key = draw.name, line.module, id(compat.calling_layer())
        self._counts[key] += 1
        if line in plan.by_line:
            return plan.by_line[line]
        if placements := plan.by_layer.get(key):
            self._expected[key] = len(placements)
            return placements[min(self._counts[key], len(placements)) - 1]
        return WHOLE if line.is_of_initializer else INDEPENDENT

    def _part(
        self, draw: Draw, axis: int, placement: Placement, replica: ReplicaState
    ) -> tuple[tf.Tensor, tf.Tensor]:
        """Returns the replica's part of a draw, and the length of the axis in the whole."""
        span, blocks, length = self._span, placement.blocks, tf.cast(draw.shape[axis], tf.int64)
        is_sliced = axis == 0 and len(blocks) <= _MAX_SLICES and draw.is_sliceable
        if replica.padding is not None and (blocks[1:] or not is_sliced):
            raise Unmaskable  # The numbers of an example would depend on the size of the batch.
        is_sliced &= replica.cores is None  # The default generator of a TPU is not Philox.
        if span.start is None or (span.total is None and (blocks[1:] or not is_sliced)):
            self.lacks_span = True
            return draw.in_stream(stream_of(replica))(), length
        replica.recording.used_stream_index = True
        if span.is_read_apart is not None:  # Parts with other shapes would overlap.
            draw = draw.in_stream(
                tf.cast(stream_of(replica), tf.int64) * tf.cast(span.is_read_apart, tf.int64)
            )
        if placement.is_counted:
            start, total = _counted(replica, length)
            size = length
        else:
            size = length // sum(blocks) if blocks[1:] else length
            per_example = size // span.size
            start, total = span.start * per_example, 0 if span.total is None else span.total * per_example
        ranges = [Range(start, size)]
        if blocks[1:]:
            earlier = itertools.accumulate(blocks, initial=0)
            ranges = [Range(total * a + start * n, size * n) for n, a in zip(blocks, earlier, strict=False)]
        length = total * sum(blocks)
        if is_sliced:
            return draw.rows(ranges), length
        parameters = [name for name in placement.parameters if name in draw.arguments]
        return draw.taken_from_whole(axis, ranges, length, parameters), length


def with_whole_batch_if_unplaced(verdict: Verdict, traces: Sequence[Trace], is_compiled: bool) -> Verdict:
    """Returns the verdict under which all draws of a step have the numbers of one device, if it reproduces them."""
    for one in verdict.draws.unplaced if verdict.draws else ():
        if not one.is_kernel or stateful.is_reproducible(one.seed, is_compiled):
            verdict = verdict.on_whole_batch(UNPLACED.format(one.place), remedy=DRAW_AT_ONCE)
            break
    seeds = (seed for trace in traces for seed in draw_layouts.seeds_of_kernels(trace))
    # One device has other kernels for a partial batch.
    if verdict.coupling and any(stateful.is_reproducible(seed, is_compiled) for seed in seeds):
        verdict.needs_static_shapes = True
    return verdict


_current: contextvars.ContextVar[PartDraws | None] = contextvars.ContextVar("part_draws", default=None)


def are_planned() -> bool:
    """Returns whether this thread runs a step whose draws need the seeds of one device."""
    draws, replica = _current.get(), replica_state.current_replica()
    if draws is None or replica is None:
        return False
    if draws.plan is None and not replica.has_whole_batch:
        draws.leave_unplaced(INDEPENDENT)
    return draws.plan is not None


def without_eager_traces(plan: DrawPlan | None) -> contextlib.ExitStack:
    """Returns a context in which an eager step runs its `tf.function`s eagerly, if it would trace them every time."""
    stack = contextlib.ExitStack()
    if plan and plan.is_in_functions and tf.executing_eagerly():
        stack.callback(tf.config.run_functions_eagerly, tf.config.functions_run_eagerly())
        tf.config.run_functions_eagerly(True)
    return stack


def stream_of(replica: ReplicaState) -> int | tf.Tensor:
    """Returns the number of a replica's independent stream."""
    if replica.stream_index is not None:
        replica.recording.used_stream_index = True
        return replica.stream_index
    return 0 if replica.has_whole_batch else replica_collectives.position_of(replica)


def _counted(replica: ReplicaState, length: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    """Returns the sums of a length over the earlier replicas and over all."""
    if replica.guarded:
        raise Communicates
    own = tf.one_hot(replica.index, replica.num_replicas, dtype=tf.float64) * tf.cast(length, tf.float64)
    lengths = tf.cast(replica_collectives.sums(replica, [own])[0], tf.int64)
    return tf.reduce_sum(lengths[: replica.index]), tf.reduce_sum(lengths)


def _stateful(draw: Draw, replica: ReplicaState) -> tf.Tensor:
    """Keeps workers that have set the same global seed from giving their examples the same noise."""
    if replica.cores is not None:
        if "shape" not in draw.arguments:
            return draw()
        return tf.gather(draw(shape=tf.concat([[replica.num_replicas], draw.shape], 0)), replica.index)
    # The workers of parameter servers run one graph, from which `worker_draws` removes the seeds.
    if replica.pulled is not None or not (draw.arguments.get("seed") or draw.arguments.get("seed2")):
        return draw()
    return draw(seed2=draw.arguments["seed2"] + (replica.index << 32))
