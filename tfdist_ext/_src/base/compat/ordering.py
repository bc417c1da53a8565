"""Explicit ordering of stateful operations, where the automatic order of `tf.function` would synchronize devices."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

import tensorflow as tf


@contextlib.contextmanager
def explicit_order() -> Iterator[None]:
    """Traces the loops and branches of the block without automatic control dependencies.

    Otherwise every iteration of a loop waits for all stateful operations of the one before, on all devices. Inside
    these loops and branches, an operation is guaranteed to run only if a result depends on it.
    """
    graph = tf.compat.v1.get_default_graph()
    before, graph._add_control_dependencies = graph._add_control_dependencies, False
    try:
        yield
    finally:
        graph._add_control_dependencies = before


def order_by_device(tokens: Mapping[str, tf.Tensor]) -> list[tf.Tensor]:
    """Orders the operations of the current graph that use captured resources, separately for each device.

    Args:
        tokens: For each device, a tensor that the operations on its resources wait for.

    Returns:
        For each device, a tensor that is available when these operations have run.
    """
    users: dict[str, list[tf.Operation]] = {device: [] for device in tokens}
    for outside, inside in tf.compat.v1.get_default_graph().captures:
        if inside.dtype == tf.resource:
            # Resources elsewhere, such as a hyperparameter on the chief, are ordered with the first device.
            users.get(outside.device, next(iter(users.values()))).extend(_users_of(inside))
    results = []
    for device, token in tokens.items():
        operations = list(dict.fromkeys(users[device]))
        for operation in operations:
            operation._add_control_input(token.op)
        with tf.device(device), tf.control_dependencies(operations):
            results.append(tf.identity(token))
    return results


def _users_of(handle: tf.Tensor) -> Iterator[tf.Operation]:
    for operation in handle.consumers():
        yield operation
        for output in operation.outputs:
            if output.dtype == tf.resource:
                yield from _users_of(output)
