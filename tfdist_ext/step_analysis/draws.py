"""Finds the random numbers that one device draws once for a whole batch, which replicas must then agree on.

Results of other stateful operations, such as the next element of an iterator, count as draws too.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Iterator

import tensorflow as tf

from tfdist_ext.graph_walk import reachable
from tfdist_ext.step_analysis import source_lines
from tfdist_ext.step_analysis.call_sites import Site
from tfdist_ext.step_analysis.trace import Trace
from tfdist_ext.step_analysis.values import Shared, Sizes, Unknown

_DETERMINISTIC = (
    "CheckNumerics", "Collective", "Cudnn", "LookupTable", "ReadVariable", "Resource", "TensorArray", "Var",
    "RngReadAndSkip", "StatelessRandomGet",
)  # fmt: skip
# The key of a draw that no Keras generator can give to all replicas.
_OF_REPLICA = "replica"


@dataclasses.dataclass(frozen=True)
class _Draw:
    """A draw, the operations that enclose it, and the Keras seeds and other draws that its key is computed from."""

    op: tf.Operation
    enclosing: tuple[tf.Operation, ...]
    keys: frozenset[Hashable]


def _is_draw(op: tf.Operation) -> bool:
    if op.type.startswith(_DETERMINISTIC) or op.type.endswith(("If", "Case", "While", "Call")):
        return False
    return bool(op.outputs) and (op.op_def.is_stateful or op.type.startswith("Stateless"))


def _find(
    graph: tf.Graph, keys: dict[int, frozenset[Hashable]], enclosing: tuple[tf.Operation, ...]
) -> Iterator[_Draw]:
    """Yields the draws of a graph, and adds the origins of its integer tensors to `keys`."""
    none: frozenset[Hashable] = frozenset()
    for op in graph.get_operations():
        inputs = list(op.inputs)
        if is_draw := _is_draw(op):
            pairs = zip(inputs, op.op_def.input_arg, strict=False)
            inputs = [tensor for tensor, argument in pairs if argument.name in ("seed", "key", "counter")]
        found = none.union(*(keys.get(id(tensor), none) for tensor in inputs))
        for inner in source_lines.functions_of(op):
            for outer, argument in zip(reversed(inputs), reversed(inner.inputs), strict=False):
                keys[id(argument)] = keys.get(id(outer), none)
            yield from _find(inner, keys, (*enclosing, op))
            found = found.union(*(keys.get(id(tensor), none) for tensor in inner.outputs))
        if is_draw:
            yield _Draw(op, enclosing, found | {_OF_REPLICA} if op.op_def.is_stateful else found)
            found |= {op}
        elif op.type == "RngReadAndSkip":
            found |= {_OF_REPLICA}
        if found and not op.type.startswith(("Shape", "Size", "Rank")):
            for tensor in op.outputs:
                if tensor.dtype.is_integer:
                    keys[id(tensor)] = keys.get(id(tensor), none) | found


def share(trace: Trace, may_broadcast: bool) -> Iterator[Unknown]:
    """Notes in the verdict how replicas agree on each draw without a batch axis, and yields the remaining ones.

    A Keras seed is shared at no cost. Any other draw is broadcast, and only if something batch-wide depends on it;
    otherwise each replica computes a valid loss with its own draw.
    """
    keys: dict[int, frozenset[Hashable]] = {
        key: frozenset({site or _OF_REPLICA}) for key, site in trace.seeds.items()
    }
    per_example: set[Hashable] = set()
    per_batch = []
    for draw in _find(trace.graph, keys, ()):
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
        if _OF_REPLICA not in draw.keys and per_example.isdisjoint(draw.keys):
            trace.verdict.shared_seeds |= seeds
        elif trace.verdict.split or not trace.batch_wide.isdisjoint(_dependents(draw)):
            if site is not None and may_broadcast:
                trace.verdict.broadcasts.add(site)
            else:
                yield Unknown(draw.op, effect="gives each replica another value")


def _dependents(draw: _Draw) -> list[tf.Operation]:
    return reachable(
        [(*draw.enclosing, draw.op)[0]], lambda op: [one for out in op.outputs for one in out.consumers()]
    )
