"""Finds the position of the examples in each random draw of a trace.

The shape of a draw shows its batch axis, but not whether `2 * n` rows are two batches or two rows per example. That
follows from the data which the noise is combined with, and another pass over the graph confirms it.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Hashable, Sequence

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import consumers, reachable
from tfdist_ext._src.step.analysis import draws, values
from tfdist_ext._src.step.analysis.draw_plan import INDEPENDENT, WHOLE, DrawPlan, Placement, Unplaced
from tfdist_ext._src.step.analysis.trace import Region, Trace
from tfdist_ext._src.step.analysis.values import Layout, Rows, Shared, Sizes, Unknown, Value

_Blocks = tuple[int | None, ...]
_WITHOUT_STATELESS_FORM = ("RandomPoisson", "ParameterizedTruncatedNormal")


class Noise:
    """A draw of a trace, with what the latest pass has found out about it."""

    def __init__(self, trace: Trace, sampler: str, result: tf.Tensor):
        self._trace, self.result = trace, result
        self.line, self.place = compat.drawing_line(), compat.drawing_place()
        self.caller = sampler, self.line.module, id(compat.calling_layer())
        self.needs_kernel = (
            result.op.type.startswith(_WITHOUT_STATELESS_FORM) or compat.is_tracing_for_elements()
        )
        self.is_repeated = trace.sites.is_inside("backward pass")
        self.pinned: _Blocks | None = None
        self.reset()
        trace.noise[result.op] = self
        trace.annotate(result, self._annotation)

    def reset(self) -> None:
        """Starts a pass."""
        self.found: list[Value] = []
        self.met: set[_Blocks] = set()
        self.is_conditional = False

    def _annotation(self, value: Value) -> Value:
        self.found.append(value)
        self.is_conditional |= not values.is_constant(self._trace.interpreter.control)
        if not isinstance(value, Rows) or not value.layout.is_exchangeable:
            return value
        layout = dataclasses.replace(value.layout, noise=value.layout.noise | {self})
        return dataclasses.replace(
            value, layout=Layout(self.pinned, layout.selection) if self.pinned else layout
        )

    def blocks(self, rows: Rows) -> _Blocks | None:
        """Returns the arrangement of the examples, or None if nothing has determined it."""
        if rows.layout.blocks == (1,) or not rows.layout.is_exchangeable:
            return rows.layout.blocks
        if self.met:
            return max(self.met, key=lambda blocks: (len(blocks), [size or 0 for size in blocks]))
        shape = self._trace.value(self.result.op.inputs[0])
        length = shape.entries[rows.axis] if isinstance(shape, Sizes) else None
        return length.blocks if isinstance(length, Shared) else None


def plan(trace: Trace, gathered: Sequence[Region] = (), is_declared: bool = False) -> DrawPlan | None:
    """Returns the plan for a trace that has been interpreted, or None if a seed reaches a sampler out of sight.

    Args:
        trace: The trace.
        gathered: The regions of its latest pass.
        is_declared: Whether the step runs as it is written, and so may use a constant for a replica's batch size.
    """
    every = list(draws.find(trace)) if trace.noise or trace.seeds else []
    found, calls = {draw.op: draw for draw in every}, collections.Counter(draw.op for draw in every)
    for op, draw in found.items():
        if (
            op not in trace.noise
            and draw.has_keras_seed
            and not values.is_constant(trace.value(op.outputs[0]))
        ):
            return None
    placements = {
        noise: _placement(trace, noise, found.get(op), is_declared) for op, noise in trace.noise.items()
    }
    ambiguous = {
        noise: noise.blocks(rows) or rows.layout.blocks
        for noise, placement in placements.items()
        if placement.axis is not None
        and isinstance(rows := noise.found[-1], Rows)
        and rows.layout.blocks != (1,)
    }
    if ambiguous and not _is_consistent(trace, gathered, ambiguous):
        placements.update(dict.fromkeys(ambiguous, INDEPENDENT))
    for op, noise in trace.noise.items():
        if op in found and found[op].is_stateful:
            placements[noise] = dataclasses.replace(placements[noise], is_stateful=True)
    enclosing = [outer.type for op in trace.noise if op in found for outer in found[op].enclosing]
    unplaced = (_unplaced(noise, placements[noise], calls[op]) for op, noise in trace.noise.items())
    return dataclasses.replace(
        _indexed(placements),
        is_in_functions=any("Call" in kind for kind in enclosing),
        unplaced=tuple(filter(None, unplaced)),
    )


def _unplaced(noise: Noise, placement: Placement, num_calls: int) -> Unplaced | None:
    op = noise.result.op
    is_kernel = op.op_def.is_stateful
    needs_kernel = is_kernel and (noise.needs_kernel or num_calls != 1)
    if placement.is_of_replica or not (placement.is_independent or needs_kernel):
        return None
    return Unplaced(noise.place, is_kernel, _seed_of(op))


def _seed_of(op: tf.Operation) -> int | None:
    is_seeded = op.op_def.is_stateful and (op.get_attr("seed") or op.get_attr("seed2"))
    return op.get_attr("seed") if is_seeded else None


def seeds_of_kernels(trace: Trace) -> set[int | None]:
    """Returns the global seeds of the stateful operations that keep their kernels if a replica has the whole batch."""

    def is_in_function(graph: tf.Graph) -> bool:
        return graph is not trace.graph and (
            not compat.is_control_flow(graph) or is_in_function(graph.outer_graph)
        )

    return {
        _seed_of(op) for op, noise in trace.noise.items() if noise.needs_kernel or is_in_function(op.graph)
    }


def have_same_shapes(dynamic: Trace, static: Trace) -> bool:
    """Returns whether a step draws the same for an unknown and for a static batch size."""
    ones, others = ([noise.result.shape for noise in trace.noise.values()] for trace in (dynamic, static))
    return len(ones) == len(others) and all(map(tf.TensorShape.is_compatible_with, ones, others))


def _placement(trace: Trace, noise: Noise, draw: draws.Draw | None, is_declared: bool) -> Placement:
    shape = noise.result.shape
    has_fixed_shape = shape.is_fully_defined() and all(n % (trace.batch_size or n + 1) for n in shape)
    if (
        draw is None or not noise.found
    ):  # It is in a function that `tf.vectorized_map` or a dataset has traced.
        return WHOLE if has_fixed_shape else INDEPENDENT
    is_whole = values.is_constant(noise.found[-1]) or has_fixed_shape
    if noise.is_conditional:  # How far a generator advances then depends on the replica's examples.
        return WHOLE if is_whole and not (draw.has_inner_seed or draw.is_stateful) else INDEPENDENT
    # A function is traced once for calls that may differ.
    rows, *others = noise.found
    if is_whole and (has_fixed_shape or all(map(values.is_constant, noise.found))):
        may_be_batch = (
            is_declared and (draw.has_keras_seed or draw.is_stateful) and shape.rank and shape[0] != 1
        )
        is_of_replica = may_be_batch and _is_lost(trace, draw.op)
        return Placement(is_independent=True, is_of_replica=True) if is_of_replica else WHOLE
    has_dynamic_rows = bool(shape.rank) and shape[0] is None
    if is_declared and isinstance(rows, Unknown) and noise.line.is_of_keras_layer and has_dynamic_rows:
        # Its input has passed through code that the rules do not describe.
        return Placement(0, is_counted=True)
    if not isinstance(rows, Rows) or any(other != rows for other in others):
        return INDEPENDENT
    blocks = noise.blocks(rows)
    if blocks is None and _is_lost(trace, draw.op):
        return INDEPENDENT
    blocks, is_counted = blocks or rows.layout.blocks, rows.layout.selection is not None
    if len(blocks) > 1 and (None in blocks or is_counted):
        return INDEPENDENT
    inputs = zip(draw.op.op_def.input_arg, map(trace.value, draw.op.inputs), strict=False)
    parameters = tuple(argument.name for argument, value in inputs if isinstance(value, Rows))
    return Placement(rows.axis, tuple(filter(None, blocks)) if blocks[1:] else (1,), parameters, is_counted)


def _is_lost(trace: Trace, draw: tf.Operation) -> bool:
    """Returns whether noise first meets the examples in an operation that the rules do not describe."""

    def users(op: tf.Operation) -> list[tf.Operation]:
        found = map(trace.value, op.outputs)
        is_noise = any(
            v.layout.is_exchangeable if isinstance(v, Rows) else values.is_constant(v) for v in found
        )
        return consumers(op) if is_noise else []

    return any(isinstance(trace.value(out), Unknown) for op in reachable([draw], users) for out in op.outputs)


def _is_consistent(trace: Trace, gathered: Sequence[Region], arrangements: dict[Noise, _Blocks]) -> bool:
    """Returns whether all operations accept the draws as data with these arrangements."""

    def num_unknown() -> int:
        return sum(isinstance(value, Unknown) for value in trace.interpreter.all_values)

    def interpret(pins: dict[Noise, _Blocks]) -> int:
        for noise in arrangements:
            noise.pinned = pins.get(noise)
        trace.interpret(gathered)
        return num_unknown()

    if not any(isinstance(value, Rows) and value.layout.blocks[1:] for value in trace.interpreter.all_values):
        return True
    return interpret(arrangements) <= interpret({})


def _indexed(placements: dict[Noise, Placement]) -> DrawPlan:
    lines: dict[Hashable, set[Placement]] = collections.defaultdict(set)
    calls: dict[Hashable, list[Noise]] = collections.defaultdict(list)
    for noise, placement in placements.items():
        lines[noise.line].add(placement)
        calls[noise.caller].append(noise)

    def in_order(noises: list[Noise]) -> tuple[Placement, ...]:
        each = tuple(placements[noise] for noise in noises)
        if len(set(each)) == 1:
            return each[:1]
        # The analysis does not follow the order of the backward pass.
        return (INDEPENDENT,) if any(noise.is_repeated for noise in noises) else each

    by_line = {line: next(iter(found)) for line, found in lines.items() if len(found) == 1}
    return DrawPlan(by_line, {key: in_order(some) for key, some in calls.items()})
