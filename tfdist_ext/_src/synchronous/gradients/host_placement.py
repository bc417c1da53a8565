"""Keeps an optimizer's arithmetic on tables in host memory off the GPUs, which may be too small for them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.collectives.host_ops import HOST


@contextlib.contextmanager
def following(shards: Sequence[tf.Variable], gradients: Sequence[Any]) -> Iterator[None]:
    """Places on the CPU what the block traces from some variables and gradients, up to single numbers."""
    if tf.executing_eagerly():
        yield
        return
    sources = [*(shard.handle for shard in shards), *tf.nest.flatten(gradients, expand_composites=True)]
    known = {id(tensor): tensor for tensor in sources}
    shapes = {str(shard.shape) for shard in shards}
    outside: dict[int, tf.Tensor] = {}

    def follows(tensor: tf.Tensor) -> bool:
        if id(tensor) in known or not tf.is_symbolic_tensor(tensor):
            return id(tensor) in known
        if tensor.op.type == "ReadVariableOp":  # TensorFlow creates it outside of all device scopes.
            return follows(tensor.op.inputs[0])
        if tensor.op.type == "Placeholder" and id(tensor) not in outside:
            outside.update((id(inner), outer) for outer, inner in tensor.graph.captures)
        return id(tensor) in outside and follows(outside[id(tensor)])

    def device_of(op: tf.Operation) -> str:
        # Nested functions ask for the current device with an object that has no inputs.
        if not isinstance(op, tf.Operation) or op.type in ("If", "StatelessIf"):
            return op.device
        if not any(map(follows, op.inputs)):
            return HOST if op.type in ("Const", "Fill") and str(op.outputs[0].shape) in shapes else op.device
        known.update((id(tensor), tensor) for tensor in op.outputs if tensor.shape.num_elements() != 1)
        return HOST

    with tf.compat.v1.get_default_graph().device(device_of):
        yield
