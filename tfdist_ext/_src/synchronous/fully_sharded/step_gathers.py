"""Gives each use of a sharded weight in a traced step its own gather, in the forward and the backward pass.

A gradient tape would keep a gathered weight until the backward pass. So the step is traced with stand-ins, and the
gathers are inserted afterwards. A worker then holds the weights that are in use, and those that are being prefetched.
"""

from __future__ import annotations

import collections
import contextlib
import math
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, NoReturn

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import producers, reachable
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.sharding.exchange import LARGE_BYTES, release_freed_memory
from tfdist_ext._src.step.analysis.source_lines import functions_of
from tfdist_ext._src.synchronous.fully_sharded import gathers
from tfdist_ext._src.synchronous.fully_sharded.plan import Gather, Read, plan_gathers
from tfdist_ext._src.synchronous.fully_sharded.step_graph import StepGraph, has_effects, resources_of

_SAME_WEIGHTS = "all workers must use the same weights, also in summaries and prints"


class _StandIn(NamedTuple):
    weight: gathers.Weight
    part: tf.Tensor
    value: tf.Tensor


class StepGathers:
    """The reads of sharded weights in one trace of a step. Create it in the step's graph, before the step.

    Args:
        host: The collectives of the workers that the weights are divided over.
        arguments: The arguments of the step.
    """

    def __init__(self, host: HostCollectives, arguments: Any):
        self._host, self.graph = host, tf.compat.v1.get_default_graph()
        self._stand_ins: list[_StandIn] = []
        # The input may end, and then nothing must be sent.
        with tf.control_dependencies(_tensors(arguments)):
            self._waits = [gathers.take_turn(host)]
        self._first = len(self.graph.get_operations())
        self._gate: tf.Operation | None = None  # Follows the latest inserted operations.
        self._unstarted: collections.deque[Gather] = collections.deque()
        self._unfinished: collections.deque[tuple[Gather, Callable[[], Any]]] = collections.deque()
        # What replaces the stand-ins and weight expressions of the latest finished gather.
        self._values: dict[tf.Operation, Sequence[tf.Tensor]] = {}
        # For each stand-in, the tensors that its gather replaces: itself, or its casts to the compute dtype.
        self._targets: list[list[tf.Tensor]] = []

    def stand_in(self, weight: gathers.Weight) -> tf.Tensor:
        """Returns the value of a weight. Branches, loops and functions capture it, so workers may differ in those."""
        with self.graph.as_default(), tf.control_dependencies(None), compat.no_recording():
            part = weight.read_part()
            with tf.device("/device:CPU:0"):
                value = tf.numpy_function(_used_elsewhere, [part], weight.dtype, stateful=False)
            value.set_shape(weight.shape)
            self._stand_ins.append(_StandIn(weight, part, value))
            return tf.identity(value)

    def insert(self, results: Any) -> None:
        """Replaces the stand-ins with gathers."""
        roots = [tensor.op for tensor in _tensors(results)]
        roots += [op for op in tf.nest.flatten(results) if isinstance(op, tf.Operation)]
        keys = {one.value.op: key for key, one in enumerate(self._stand_ins)}
        step = StepGraph(self.graph.get_operations()[self._first :], roots, keys)
        self._check(step)
        for one in self._stand_ins:
            casts = [] if self._host.on_devices is None else step.narrowing_casts(one.value)
            self._targets.append([cast.outputs[0] for cast in casts] or [one.value])
        prints = [op for op in step.logging if not resources_of(op)]
        for earlier, op in zip([None, *prints], prints, strict=False):
            compat.run_independently(op)
            if earlier is not None:
                compat.run_after(op, earlier)
        self._unstarted.extend(plan_gathers(step.uses, self._reads(step), self._host.bytes_per_pack))
        self._compare_plans()
        weights = [one.weight for one in self._stand_ins]
        large = {weight.shape.num_elements() for weight in weights if _num_bytes(weight) >= LARGE_BYTES}
        if _total_bytes(weights) >= LARGE_BYTES:
            with self._inserting():
                release_freed_memory(self._host)
        for position, op in enumerate(step.order):
            self._gather_before(position)
            if op in step.expressions:
                continue
            if position in step.uses:
                _connect(op, step, self._values)
            # The gradient of a tied embedding takes several temporaries of its size. In order, only two are alive.
            if is_large := any(output.shape.num_elements() in large for output in op.outputs):
                with self._inserting():
                    release_freed_memory(self._host)
            if (is_large or has_effects(op)) and self._gate is not None:
                compat.run_after(op, self._gate)
            if is_large or has_effects(op) or position in step.uses:
                self._waits.append(op)
        with tf.control_dependencies([] if self._gate is None else [self._gate]):
            gathers.take_turn(self._host)

    def _compare_plans(self) -> None:
        """Makes the step fail unless all workers gather the same weights. The ring compares each gather's name."""
        if (group := self._host.on_devices) is None or not self._unstarted:
            return
        plan = [
            [(self._stand_ins[key].weight.number, self._targets[key][0].dtype.name) for key in gather.reads]
            for gather in self._unstarted
        ]
        with self._inserting():
            digest = tf.constant([zlib.crc32(repr(plan).encode())], tf.float64)
            (digests,) = group.gather([digest])
            with tf.device("/device:CPU:0"):
                message = f"The workers gather different sharded weights: {_SAME_WEIGHTS}."
                tf.raw_ops.Assert(condition=tf.reduce_all(digests == digest), data=[message])

    def _gather_before(self, position: int) -> None:
        """Finishes and starts the gathers that the plan has at a position."""
        while True:
            if self._unfinished and self._unfinished[0][0].uses[0] == position:
                gather, finish = self._unfinished.popleft()
                with self._inserting():
                    wholes = zip(gather.reads, finish(), strict=True)
                self._values = {target.op: [whole] for key, whole in wholes for target in self._targets[key]}
            elif self._unstarted and self._unstarted[0].begin == position:
                gather = self._unstarted.popleft()
                ones = [self._stand_ins[key] for key in gather.reads]
                label = f"{len(self._unstarted)} before the end of a step ({_SAME_WEIGHTS})"
                group = self._host.on_devices
                with self._inserting(), contextlib.nullcontext() if group is None else group.agreed():
                    dtypes = [self._targets[key][0].dtype for key in gather.reads]
                    parts = list(map(tf.cast, [one.part for one in ones], dtypes))
                    finish = gathers.begin([one.weight for one in ones], parts, label)
                self._unfinished.append((gather, finish))
            else:
                return

    @contextlib.contextmanager
    def _inserting(self) -> Iterator[None]:
        """Places new collectives after the uses and effects so far, and before those that follow."""
        first = len(self.graph.get_operations())
        with compat.no_recording(), self._host.in_separate_order(), tf.control_dependencies(self._waits):
            with tf.device(self._stand_ins[0].part.device):
                yield
            stateful = [op for op in self.graph.get_operations()[first:] if op.op_def.is_stateful]
            with tf.device("/device:CPU:0"), tf.control_dependencies(stateful):
                self._gate = tf.no_op()
        for op in stateful:
            compat.run_independently(op)
        self._waits = [self._gate]

    def _reads(self, step: StepGraph) -> dict[int, Read]:
        """Returns the size of each read, and the position after the last assignment before it."""
        keys = {one.part.op: key for key, one in enumerate(self._stand_ins)}
        reads, assigned = {}, dict[tf.Operation, int]()
        for position, op in enumerate(step.order):
            if op in keys:
                whole = self._stand_ins[keys[op]].value
                size = whole.shape.num_elements() * self._targets[keys[op]][0].dtype.size
                reads[keys[op]] = Read(size, assigned.get(op.inputs[0].op, 0))
            elif has_effects(op):
                assigned.update(dict.fromkeys(resources_of(op), position + 1))
        return reads

    def _check(self, step: StepGraph) -> None:
        """Checks the branches, loops and nested functions, whose weights are gathered before they start."""
        total = _total_bytes(one.weight for one in self._stand_ins)
        for position, keys in step.uses.items():
            op = step.order[position]
            if not functions_of(op):
                continue
            ones = [self._stand_ins[key] for key in sorted(keys)]
            if trained := [one for one in ones if one.part.op.inputs[0].op in producers(op)]:
                raise NotImplementedError(
                    f"`{trained[0].weight.name}` is both used and updated inside a `tf.cond`, a loop or a nested "
                    "`tf.function` of the step, which is unsupported with `shard_weights`. Apply gradients and assign "
                    "weights in the step function itself."
                )
            if (size := sum(_num_bytes(one.weight) for one in ones)) > max(LARGE_BYTES, total / 2):
                logging.log_first_n(
                    logging.WARNING,
                    "`%s` is a `tf.cond`, a loop or a nested `tf.function`, so `shard_weights` gathers all of its "
                    "weights (%d MiB) at once. Only memory is affected. Call its layers directly to save it.",
                    *(1, op.name, size >> 20),
                )


def _connect(use: tf.Operation, step: StepGraph, values: dict[tf.Operation, Sequence[tf.Tensor]]) -> None:
    """Connects a use to gathered weights, through copies of the weight expressions, which `values` collects."""

    def value_of(tensor: tf.Tensor) -> tf.Tensor:
        return values[tensor.op][tensor.value_index] if tensor.op in values else tensor

    def expressions_in(op: tf.Operation) -> list[tf.Operation]:
        return [producer for producer in producers(op) if producer in step.expressions]

    missing = reachable(expressions_in(use), expressions_in, excluded=values)
    for op in sorted(missing, key=step.positions.__getitem__):
        values[op] = compat.copy_operation(op, list(map(value_of, op.inputs))).outputs
    for index, tensor in enumerate(list(use.inputs)):
        if tensor.op in step.expressions:
            compat.replace_input(use, index, value_of(tensor))


def _num_bytes(weight: gathers.Weight) -> int:
    return math.prod(weight.shape) * weight.dtype.size


def _total_bytes(weights: Iterable[gathers.Weight]) -> int:
    return sum({weight.number: _num_bytes(weight) for weight in weights}.values())


def _tensors(structure: Any) -> list[tf.Tensor]:
    leaves = [leaf for leaf in tf.nest.flatten(structure) if not isinstance(leaf, compat.ShardedVariable)]
    return [leaf for leaf in tf.nest.flatten(leaves, expand_composites=True) if tf.is_symbolic_tensor(leaf)]


def _used_elsewhere(_: object) -> NoReturn:
    raise NotImplementedError(
        "With `shard_weights`, a value that a step computes from weights can leave the step only as a result. Return "
        "it from the function that `strategy.run` runs, and compute gradients inside that function."
    )
