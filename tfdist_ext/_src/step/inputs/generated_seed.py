"""Keeps a seed that this package generates from changing what an unseeded script computes.

Workers need a common global seed. Under one, however, TensorFlow repeats the random numbers of a pipeline's functions
in every pass, Keras reads arrays in one order, and operations that have a seed of their own produce other numbers. A
script that set no seed expects none of that.
"""

from __future__ import annotations

import collections
import dataclasses
import hashlib
from collections.abc import Iterable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat


@dataclasses.dataclass
class _State:
    seed: int
    is_stored: bool
    calls: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    call: tuple[str, int] = ("", 0)


_state: _State | None = None


def adopt(seed: int, *, is_stored: bool) -> None:
    """Marks TensorFlow's global seed as generated.

    Args:
        seed: The global seed, below `2**31 - 1`.
        is_stored: Whether a restart gets the same one. Otherwise the order of arrays does not depend on it.
    """
    global _state
    if _state is None:
        compat.ignore_global_seed_in_seeded_operations(is_in_force)
    _state = _State(seed, is_stored)


def is_in_force() -> bool:
    """Returns whether the global seed was generated, and the script has not replaced it."""
    return _state is not None and compat.global_seed() == _state.seed


def begin_call(kind: str) -> None:
    """Gives the input of a new call of `fit`, `evaluate` or `predict` new random numbers."""
    assert _state is not None
    _state.calls[kind] += 1
    _state.call = kind, _state.calls[kind]


def of_call() -> int:
    """Returns a seed for the input of the current call, which is the same on all workers and after a restart."""
    return 0 if _state is None else derived(_state.seed * _state.is_stored, *_state.call)


def derived(base: int, *path: object) -> int:
    """Returns a positive 32-bit seed that depends on all arguments."""
    digest = hashlib.blake2b(repr((base, *path)).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little") % (2**31 - 2) + 1


def is_used_by(pipeline: tf.data.Dataset) -> bool:
    """Returns whether a function of a pipeline has a random operation without a seed of its own."""
    if _state is None:
        return False
    stages = compat.dataset_nodes(pipeline, compat.reader_inputs)
    graphs = (function.graph for stage in stages for function in compat.dataset_functions(stage))
    nodes = [node for graph in graphs for op in graph.get_operations() for node in compat.nested_nodes(op)]
    return bool(users(nodes))


def users(nodes: Iterable[Any]) -> list[Any]:
    """Returns the NodeDefs that hold the generated seed: random operations, and the seeds of shuffles."""
    return [] if _state is None else [node for node in nodes if _holds(node, _state.seed)]


def replace(node: Any, seed: int) -> None:
    """Gives a result of `users` another seed."""
    if node.op == "Const":
        node.attr["value"].tensor.int64_val[0] = seed
    else:
        node.attr["seed"].i = seed


def _holds(node: Any, seed: int) -> bool:
    if node.op != "Const":
        return "seed2" in node.attr and node.attr["seed"].i == seed
    return node.name.rpartition("/")[2].startswith("seed") and node.attr["value"].tensor.int64_val[:] == [
        seed
    ]
