"""Converts between tensors that all tensor-parallel workers have whole and tensors of which each has a part.

Code outside of the parallel layers only ever sees whole activations and gradients, so any of it is correct. The gathers
that this implies are deferred while a step is traced. `part_of` bypasses a gather by repeating the elementwise
operations that follow it on the local part, and a gather whose result nothing else uses is never built.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
import threading
from collections.abc import Callable, Iterator
from typing import NamedTuple, TypeVar

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import producers, reachable
from tfdist_ext._src.collectives.host_ops import HostCall, HostCollectives
from tfdist_ext._src.sharding import fusion
from tfdist_ext._src.sharding.variable import along, resized
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.plan import Communicates
from tfdist_ext._src.synchronous import same_input

_ELEMENTWISE = frozenset(
    """Abs AddN AddV2 Cast Cos DivNoNan Elu Erf Erfc Exp Expm1 Greater GreaterEqual Identity LeakyRelu Less LessEqual
    Log Log1p Maximum Minimum Mul Neg Pow RealDiv Relu Relu6 Rsqrt SelectV2 Selu Sigmoid Sign Sin Softplus Softsign
    Sqrt Square Sub Tanh""".split()
)
_USES_ONLY_SHAPE = ("Shape", "ShapeN", "Size", "Rank")
NESTED_MESSAGE = (
    "A tensor-parallel layer cannot be differentiated inside `tf.cond`, `tf.while_loop` or a nested `tf.function`. "
    "Call it in the function that opens the `GradientTape`."
)

_Result = TypeVar("_Result")


class Split(NamedTuple):
    """Rank `i` of `host` has `sizes[i]` consecutive entries of `axis`, which is counted from the end."""

    host: HostCollectives
    axis: int
    sizes: tuple[int, ...]

    @property
    def start(self) -> int:
        """The first entry of this worker."""
        return sum(self.sizes[: self.host.group.rank])

    @property
    def size(self) -> int:
        """The number of entries of this worker."""
        return self.sizes[self.host.group.rank]


class _Gather(NamedTuple):
    part: tf.Tensor
    split: Split
    call: HostCall


@dataclasses.dataclass
class _Trace:
    graph: tf.Graph | None = None
    gathers: dict[tf.Operation, _Gather] = dataclasses.field(default_factory=dict)
    numbers: Iterator[int] = dataclasses.field(default_factory=lambda: itertools.repeat(0))


class _Current(threading.local):
    trace = _Trace()


_current = _Current()


def deferring_gathers(step: Callable[[], _Result]) -> _Result:
    """Runs or traces a step, and builds the gathers that its results and side effects need."""
    graph = None if tf.executing_eagerly() else tf.compat.v1.get_default_graph()
    outer, trace = _current.trace, _Trace(graph, numbers=itertools.count(1))
    _current.trace = trace
    try:
        results = step()
    finally:
        _current.trace = outer
    if graph is not None and trace.gathers:
        returned = filter(tf.is_symbolic_tensor, tf.nest.flatten(results, expand_composites=True))
        roots = [op for op in graph.get_operations() if op.op_def.is_stateful] + [t.op for t in returned]
        needed = _ancestors(roots, trace)
        for op, gather in trace.gathers.items():
            if op in needed:
                with compat.no_recording(), tf.control_dependencies(None):
                    fusion.connect(op.outputs[0], _gathered(*gather))
    return results


def _ancestors(roots: list[tf.Operation], trace: _Trace) -> set[tf.Operation]:
    """Returns the operations on whose values the given ones depend."""

    def needs(node: tuple[tf.Operation, str]) -> list[tuple[tf.Operation, str]]:
        op, what = node
        if what == "shape" and op not in trace.gathers and op.type not in _ELEMENTWISE:
            return [(op, "value")]  # Its shape may depend on values.
        inputs = [trace.gathers[op].part.op] if op in trace.gathers else producers(op)
        of_inputs = "shape" if op.type in _USES_ONLY_SHAPE else what
        controls = op.control_inputs if what == "value" else []
        return [(one, of_inputs) for one in inputs] + [(one, "value") for one in controls]

    return {op for op, what in reachable([(root, "value") for root in roots], needs) if what == "value"}


def checked(whole: tf.Tensor, host: HostCollectives) -> tf.Tensor:
    """Returns the input of a parallel layer. Outside of a step, no feature has made it the same on all workers."""
    if _current.trace is _Current.trace and replica_state.current_replica() is None:
        with compat.no_recording():
            same_input.check_activations(host, whole)
    return whole


def summed(partial: tf.Tensor, host: HostCollectives) -> tf.Tensor:
    """Returns the sum over the workers. The backward pass does not communicate."""
    return _summed(partial, host, f"tensor parallel/forward {next(_current.trace.numbers)}")


def replicated(whole: tf.Tensor, host: HostCollectives) -> tf.Tensor:
    """Returns a tensor for use in the computation of a part. The backward pass sums its gradients."""
    name = f"tensor parallel/backward {next(_current.trace.numbers)}"
    return _differentiable(whole, lambda: whole, lambda gradient: _summed(gradient, host, name))


def joined(part: tf.Tensor, split: Split) -> tf.Tensor:
    """Returns the whole tensor of which each worker has computed a part."""
    _require_all_replicas()
    trace, backward = _current.trace, functools.partial(part_of, split=split)
    if tf.executing_eagerly() or trace.graph is not tf.compat.v1.get_default_graph():
        return _differentiable(part, lambda: _gathered(part, split, split.host.call), backward)
    with compat.no_recording():
        call, done = split.host.reserve()
        shape = resized(tf.unstack(tf.shape(part)), split.axis, sum(split.sizes))
        with tf.control_dependencies([done]):
            whole = tf.identity(tf.fill(tf.stack(shape), tf.constant(math.nan, part.dtype)))
        whole.set_shape(resized(part.shape, split.axis, sum(split.sizes)))
    trace.gathers[whole.op] = _Gather(part, split, call)
    compat.record_gradient(whole, part, backward)
    return whole


def part_of(whole: tf.Tensor, split: Split) -> tf.Tensor:
    """Returns this worker's part of a tensor."""
    whole, trace = tf.convert_to_tensor(whole), _current.trace

    @functools.cache
    def bypass(op: tf.Operation) -> tf.Tensor | None:
        if op in trace.gathers:
            return trace.gathers[op].part if trace.gathers[op].split == split else None
        if op.type not in _ELEMENTWISE or any(_length(tensor, split) is None for tensor in op.inputs):
            return None
        parts = [bypass(tensor.op) for tensor in op.inputs]
        if all(part is None for part in parts):
            return None
        return _repeated(
            op, [operand(t, split) if p is None else p for t, p in zip(op.inputs, parts, strict=True)]
        )

    part = bypass(whole.op) if tf.is_symbolic_tensor(whole) and whole.graph is trace.graph else None
    return _sliced(whole, split) if part is None else part


def operand(whole: tf.Tensor, split: Split) -> tf.Tensor:
    """Returns what broadcasts against this worker's part as a tensor does against the whole."""
    return replicated(whole, split.host) if _length(whole, split) == 1 else _sliced(whole, split)


def _length(tensor: tf.Tensor, split: Split) -> int | None:
    rank = tensor.shape.rank
    return None if rank is None else tensor.shape[split.axis] if rank >= -split.axis else 1


def _repeated(op: tf.Operation, inputs: list[tf.Tensor]) -> tf.Tensor:
    if op.type == "AddN":
        return tf.add_n(inputs)
    arguments = {argument.name: tensor for argument, tensor in zip(op.op_def.input_arg, inputs, strict=True)}
    attributes = {one.name: op.get_attr(one.name) for one in op.op_def.attr if one.name not in ("T", "SrcT")}
    return vars(tf.raw_ops)[op.type](**arguments, **attributes)


def _sliced(whole: tf.Tensor, split: Split) -> tf.Tensor:
    index = along(whole.shape.rank + split.axis, split.start, split.size)
    return _differentiable(whole, lambda: whole[index], functools.partial(joined, split=split))


def _summed(partial: tf.Tensor, host: HostCollectives, name: str) -> tf.Tensor:
    def forward() -> tf.Tensor:
        if host.on_devices is None or tf.executing_eagerly():
            return host.sum([partial], name)[0]
        return host.on_devices.sum([partial])[0]

    _require_all_replicas()
    return _differentiable(partial, forward, functools.partial(replicated, host=host))


def _gathered(part: tf.Tensor, split: Split, call: HostCall) -> tf.Tensor:
    def gather(array: np.ndarray) -> list[np.ndarray]:
        group = split.host.group
        parts = group.all_to_all([np.ravel(array)] * group.size, name="tensor parallel/gather")
        shapes = [resized(array.shape, split.axis, size) for size in split.sizes]
        return [np.concatenate([p.reshape(s) for p, s in zip(parts, shapes, strict=True)], split.axis)]

    return call(
        gather, [part], [tf.TensorSpec(resized(part.shape, split.axis, sum(split.sizes)), part.dtype)]
    )[0]


def _differentiable(
    tensor: tf.Tensor, forward: Callable[[], tf.Tensor], backward: Callable[[tf.Tensor], tf.Tensor]
) -> tf.Tensor:
    with compat.no_recording():
        result = tf.raw_ops.PreventGradient(input=forward(), message=NESTED_MESSAGE)
    compat.record_gradient(result, tensor, backward)
    return result


def _require_all_replicas() -> None:
    replica = replica_state.current_replica()
    if replica is not None and replica.guarded:
        raise Communicates
