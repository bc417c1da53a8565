"""Finds the tensors that the forward pass of a model keeps for its backward pass."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import USES_ONLY_SHAPE, VIEWS, producers, reachable


def _num_bytes(tensor: tf.Tensor) -> int:
    if tensor.dtype in (tf.resource, tf.variant, tf.string) or not tensor.shape.is_fully_defined():
        return 0
    return math.prod(tensor.shape) * tensor.dtype.size


class Activations:
    """Traces both passes over a global batch. Tensors inside loops, and those of unknown shape, are not counted.

    Attributes:
        sparse_bytes: The size of each sparse gradient, by `id` of its weight.
    """

    def __init__(self, model: keras.Model, inputs: Any):
        def trace(batch: Any) -> None:
            with tf.GradientTape() as tape:
                outputs = tf.nest.flatten(model(batch, training=True), expand_composites=True)
                # Stands in for the loss, which keeps about one more tensor of the size of each output.
                losses = [tf.exp(y * y) for y in outputs if tf.is_tensor(y) and y.dtype.is_floating]
            self._forward = tf.compat.v1.get_default_graph().get_operations()
            self._batched = {tensor.op for tensor in tf.nest.flatten(batch)}
            weights = model.trainable_weights
            self.sparse_bytes = {
                id(weight): _num_bytes(gradient.values)
                for weight, gradient in zip(
                    weights, tape.gradient(losses + model.losses, weights), strict=True
                )
                if isinstance(gradient, tf.IndexedSlices)
            }

        graph = tf.function(trace).get_concrete_function(inputs).graph
        by_handle = {id(compat.stored(weight).handle): id(weight) for weight in model.weights}
        self._weights = {inner.op: by_handle[id(h)] for h, inner in graph.captures if id(h) in by_handle}
        for op in self._forward:
            if any(tensor.op in self._batched for tensor in op.inputs):
                self._batched.add(op)
        kept = {}
        for op in graph.get_operations()[len(self._forward) :]:
            for tensor in () if op.type in USES_ONLY_SHAPE else op.inputs:
                while tensor.op.type in VIEWS:
                    tensor = tensor.op.inputs[tensor.value_index]
                if tensor.op in self._batched:
                    kept[tensor.name] = tensor
        self._kept = list(kept.values())

    def bytes_by_stage(self, stage_of_weight: Mapping[int, int], num_stages: int) -> list[int]:
        """Returns the bytes on each stage. A tensor belongs to the last stage on whose weights it depends."""
        stages = {op: stage_of_weight.get(key, 0) for op, key in self._weights.items()}
        for op in self._forward:
            stages.setdefault(op, max((stages.get(tensor.op, 0) for tensor in op.inputs), default=0))
        return [
            sum(_num_bytes(t) for t in self._kept if stages[t.op] == stage) for stage in range(num_stages)
        ]

    def split_bytes(self, axis_of_kernel: Mapping[int, int]) -> int:
        """Returns the bytes between a kernel that is split by columns and the next one that is split by rows."""
        axes = {op: axis_of_kernel[key] for op, key in self._weights.items() if key in axis_of_kernel}
        after_columns, before_rows = set(), []
        for op in self._forward:
            sources = producers(op)
            axis = next((axes[source] for source in sources if source in axes), None)
            if op not in self._batched:
                axes.update({} if axis is None else {op: axis})
            elif axis == 0:
                before_rows += sources
            elif axis or any(source in after_columns for source in sources):
                after_columns.add(op)
        split = set(reachable(before_rows, producers, excluded=set(self._forward) - after_columns))
        return sum(_num_bytes(tensor) for tensor in self._kept if tensor.op in split)
