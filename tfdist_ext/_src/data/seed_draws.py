"""How often do the shuffles of a dataset draw a new order while one pass is read?

A shuffle draws each time it is opened, and the step that reads it decides when that is. A task that opens the dataset
at a later pass lets its shuffles draw as often as they would have drawn before, and reads none of the passes before.
"""

from __future__ import annotations

from typing import Any

import tensorflow as tf

# Position of the input that is the handle of a generator of seeds.
GENERATOR_INPUTS = {"ShuffleDatasetV3": 4, "ShuffleAndRepeatDatasetV2": 5, "RandomDatasetV2": 2}

_COUNT_INPUTS = {"RepeatDataset": 1, "ShuffleAndRepeatDatasetV2": 4}
_NO_OP_ARGUMENTS = {"TakeDataset": -1, "SkipDataset": 0, "ShardDataset": 1}
_MAPS = ("MapDataset", "ParallelMapDatasetV2")
_READ_ALL_INPUTS = ("ZipDataset", "DirectedInterleaveDataset", "ConcatenateDataset")
# What they read is kept for all later passes, in the order of the first.
_KEEP = ("CacheDataset", "SnapshotDataset")
# They may end before what they read from has.
_END_EARLY = ("TakeDataset", "TakeWhileDataset", "ZipDataset", "DirectedInterleaveDataset")


class SeedDraws:
    """The draws of all generators of seeds in the GraphDef of a dataset.

    Args:
        graph: The GraphDef.
        is_read: False to count the draws of a pass that is opened but never read.
        sees_no_ops: False to count like release 0.1.0, which overlooked steps that TensorFlow removes.

    Attributes:
        kept: Names of the nodes whose elements a cache keeps.
        unknown: Type of a step because of which nobody knows how often a shuffle draws; or None.
    """

    def __init__(self, graph, is_read: bool = True, sees_no_ops: bool = True):
        self._sees_no_ops = sees_no_ops
        self._nodes = {node.name: node for node in graph.node}
        self._identities = {one.signature.name for one in graph.library.function if is_identity(one)}
        self._draws: dict[str, int] = {}
        self.kept: set[str] = set()
        self.unknown: str | None = None
        for node in graph.node:
            if node.op == "_Retval":
                self._walk(node.input[0], int(is_read), int(not is_read), ends_early=False)

    def of(self, name: str) -> int:
        """Returns how often a node draws in one pass."""
        return self._draws.get(name, 0)

    def _walk(self, name: str, read: int, idle: int, *, ends_early: bool) -> None:
        """Goes through what a node reads.

        Args:
            name: Of the node.
            read: How often it is opened and read to its end.
            idle: How often it is opened for nothing.
            ends_early: Whether a reader may stop before its end.
        """
        node = self._node(name)
        if not read:
            self.kept.add(node.name)
        if node.op in GENERATOR_INPUTS:
            self._draws[node.name] = read * abs(self._count(node)) + idle
        for position, source in enumerate(self._sources(node)):
            if position and node.op not in _READ_ALL_INPUTS and read and self._draws_below(source):
                self.unknown = node.op  # A function opens it, as often as it likes.
            times = self._openings(node, source, position, read, idle)
            if node.op == "RepeatDataset" and ends_early and self._draws_below(source):
                self.unknown = node.op
            self._walk(source, *times, ends_early=ends_early or node.op in _END_EARLY)

    def _openings(self, node, source: str, position: int, read: int, idle: int) -> tuple[int, int]:
        """Returns how often a node opens a source and reads it, and how often it opens it for nothing."""
        if node.op.startswith(_KEEP):
            return 0, 0
        if node.op in GENERATOR_INPUTS or (node.op == "ConcatenateDataset" and position):
            return read * abs(self._count(node)), 0  # Opened when its first element is asked for.
        if node.op == "RepeatDataset" and self._count(node) >= 0:
            # It opens its source once more than it needs. TensorFlow makes one step of a shuffle and its repetition.
            is_one_step = self._node(self._without_no_ops(source)).op == "ShuffleDatasetV3"
            return read * self._count(node), idle + (0 if is_one_step else read)
        return read, idle

    def _without_no_ops(self, name: str) -> str:
        """Skips the steps that TensorFlow removes from a pipeline before it fuses the remaining ones."""
        node = self._node(name)
        if node.op in _NO_OP_ARGUMENTS:
            argument = self._node(node.input[1])
            is_no_op = (
                argument.op == "Const"
                and tf.make_ndarray(argument.attr["value"].tensor) == _NO_OP_ARGUMENTS[node.op]
            )
        else:
            is_no_op = node.op in _MAPS and node.attr["f"].func.name in self._identities
        return self._without_no_ops(node.input[0]) if is_no_op and self._sees_no_ops else name

    def _node(self, name: str):
        return self._nodes[name.partition(":")[0]]

    def _sources(self, node) -> list[str]:
        return [name for name in node.input if "Dataset" in self._node(name).op]

    def _count(self, node) -> int:
        """Returns how often a node repeats what it reads; -1 for ever."""
        position = _COUNT_INPUTS.get(node.op)
        if position is None:
            return 1
        constant = self._node(node.input[position])
        return int(tf.make_ndarray(constant.attr["value"].tensor)) if constant.op == "Const" else -1

    def _draws_below(self, name: str) -> bool:
        node = self._node(name)
        return node.op in GENERATOR_INPUTS or any(self._draws_below(source) for source in self._sources(node))


def is_identity(function: Any) -> bool:
    """Returns whether a FunctionDef returns its arguments unchanged."""
    sources = {f"{node.name}:output:0": node.input[0] for node in function.node_def if node.op == "Identity"}
    returned = []
    for output in function.signature.output_arg:
        name = function.ret[output.name]
        while name in sources:
            name = sources[name]
        returned.append(name)
    return not function.signature.is_stateful and returned == [
        one.name for one in function.signature.input_arg
    ]
