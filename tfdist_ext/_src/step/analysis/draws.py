"""Finds the random numbers that one device draws once for a whole batch, which replicas must then agree on.

Results of other stateful operations, such as the next element of an iterator, count as draws too.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Iterator

import tensorflow as tf

from tfdist_ext._src.base.graph_walk import consumers, reachable
from tfdist_ext._src.step.analysis import source_lines
from tfdist_ext._src.step.analysis.call_sites import Site
from tfdist_ext._src.step.analysis.trace import Trace
from tfdist_ext._src.step.analysis.values import Shared, Sizes, Unknown

_DETERMINISTIC = (
    "CheckNumerics", "Collective", "Cudnn", "LookupTable", "ReadVariable", "Resource", "TensorArray", "Var",
    "RngReadAndSkip", "StatelessRandomGet",
)  # fmt: skip
# The key of a draw that no Keras generator can give to all replicas.
_OF_REPLICA = "replica"
# The key of a Keras seed that is generated in a branch, a loop or a function.
_INNER_SEED = "inner seed"


@dataclasses.dataclass(frozen=True)
class Draw:
    """A draw, the operations that enclose it, and the Keras seeds and other draws that its key is computed from."""

    op: tf.Operation
    enclosing: tuple[tf.Operation, ...]
    keys: frozenset[Hashable]

    @property
    def is_stateful(self) -> bool:
        """Whether its numbers depend on the runtime's state or on a `tf.random.Generator`."""
        return _OF_REPLICA in self.keys

    @property
    def has_inner_seed(self) -> bool:
        """Whether it uses a Keras seed that is generated in a branch, a loop or a function."""
        return _INNER_SEED in self.keys

    @property
    def has_keras_seed(self) -> bool:
        """Whether it uses a `SeedGenerator`."""
        return self.has_inner_seed or any(isinstance(key, Site) for key in self.keys)

    def dependents(self) -> list[tf.Operation]:
        """Returns the operations of the outermost graph that use its result."""
        return reachable([(*self.enclosing, self.op)[0]], consumers)


def _is_draw(op: tf.Operation) -> bool:
    if op.type.startswith(_DETERMINISTIC) or op.type.endswith(("If", "Case", "While", "Call")):
        return False
    return bool(op.outputs) and (op.op_def.is_stateful or op.type.startswith("Stateless"))


def _find(
    graph: tf.Graph, keys: dict[int, frozenset[Hashable]], enclosing: tuple[tf.Operation, ...]
) -> Iterator[Draw]:
    """Yields the draws of a graph, and adds the origins of its integer tensors to `keys`."""
    none: frozenset[Hashable] = frozenset()
    for op in graph.get_operations():
        inputs = list(op.inputs)
        if (is_draw := _is_draw(op)) and "PyFunc" not in op.type:
            pairs = zip(inputs, op.op_def.input_arg, strict=False)
            inputs = [tensor for tensor, argument in pairs if argument.name in ("seed", "key", "counter")]
        found = none.union(*(keys.get(id(tensor), none) for tensor in inputs))
        for inner in source_lines.functions_of(op):
            for outer, argument in zip(reversed(inputs), reversed(inner.inputs), strict=False):
                keys[id(argument)] = keys.get(id(outer), none)
            yield from _find(inner, keys, (*enclosing, op))
            found = found.union(*(keys.get(id(tensor), none) for tensor in inner.outputs))
        if is_draw:
            yield Draw(op, enclosing, found | {_OF_REPLICA} if op.op_def.is_stateful else found)
            found |= {op}
        elif op.type == "RngReadAndSkip":
            found |= {_OF_REPLICA}
        if found and not op.type.startswith(("Shape", "Size", "Rank")):
            for tensor in op.outputs:
                if tensor.dtype.is_integer:
                    keys[id(tensor)] = keys.get(id(tensor), none) | found


def find(trace: Trace) -> Iterator[Draw]:
    """Yields the draws of a trace."""
    return _find(
        trace.graph, {key: frozenset({site or _INNER_SEED}) for key, site in trace.seeds.items()}, ()
    )


def share(trace: Trace, may_broadcast: bool) -> Iterator[Unknown]:
    """Notes in the verdict how replicas agree on each draw without a batch axis, and yields the remaining ones.

    A Keras seed is shared at no cost. Any other draw is broadcast, and only if something batch-wide depends on it;
    otherwise each replica computes a valid loss with its own draw.
    """
    per_example: set[Hashable] = set()
    per_batch = []
    for draw in find(trace):
        is_mapped = not trace.interpreter.maps.isdisjoint(draw.enclosing)
        if not is_mapped and isinstance(trace.value(draw.op.outputs[0]), (Shared, Sizes)):
            per_batch.append(draw)
        else:
            per_example |= draw.keys
    for draw in per_batch:
        site, seeds = trace.draws.get(draw.op), {key for key in draw.keys if isinstance(key, Site)}
        # A draw that seeds per-example noise must differ between replicas.
        if draw.op in per_example or any(map(trace.is_in_weighted_call, (site, *seeds))):
            continue
        if not (draw.is_stateful or draw.has_inner_seed) and per_example.isdisjoint(draw.keys):
            trace.verdict.shared_seeds |= seeds
        elif trace.verdict.split or not trace.batch_wide.isdisjoint(draw.dependents()):
            if site is not None and may_broadcast:
                trace.verdict.broadcasts.add(site)
            else:
                yield Unknown(draw.op, effect="gives each replica another value")
