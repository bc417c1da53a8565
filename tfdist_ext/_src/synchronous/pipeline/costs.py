"""Estimates the cost of each block with the cost model of `tfdist_ext.placement`."""

from __future__ import annotations

import collections
from collections.abc import Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.placement.graph.trace import graph_of

_ASSUMED_BATCH_SIZE = 8
_ASSUMED_LENGTH = 128


def block_costs(blocks: Sequence[keras.Layer], inputs: Any) -> list[float]:
    """Returns the floating-point operations of each block's forward pass, plus one for each of its parameters.

    Args:
        blocks: Built layers.
        inputs: Structure of `keras.KerasTensor`.
    """
    block_of: dict[str, int] = {}
    graph = compat.FuncGraph("block_costs")
    with graph.as_default(), keras.StatelessScope(initialize_variables=False):
        x = keras.tree.map_structure(_zeros, inputs)
        for index, block in enumerate(blocks):
            x = block(x, training=False)
            block_of.update((op.name, index) for op in graph.get_operations()[len(block_of) :])
    flops: dict[int | None, float] = collections.defaultdict(float)
    for name, operation in graph_of(graph, assume_batch=_ASSUMED_BATCH_SIZE).graph.operations.items():
        while name and name not in block_of:  # Operations in loops and functions are named by their path.
            name = name.rpartition("/")[0]
        flops[block_of.get(name)] += operation.flops * operation.times
    return [flops[index] + block.count_params() for index, block in enumerate(blocks)]


def _zeros(spec: keras.KerasTensor) -> tf.Tensor:
    batch_size, *sizes = spec.shape
    return tf.zeros(
        [batch_size or _ASSUMED_BATCH_SIZE, *(size or _ASSUMED_LENGTH for size in sizes)], spec.dtype
    )
