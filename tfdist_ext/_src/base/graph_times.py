"""When does a part of a traced function run?

Unix seconds, taken on the host by the graph itself. An operation that only takes the time may be late where many others
are ready as well; who begins after it is not.
"""

from __future__ import annotations

import tensorflow as tf

_HOST = "/device:CPU:0"


def time_after(structure=(), device: str | None = _HOST) -> tf.Tensor:
    """Returns the time when all tensors and operations of a structure were there: a float64 scalar."""
    leaves = tf.nest.flatten(structure, expand_composites=True)
    with tf.device(device), tf.control_dependencies([leaf for leaf in leaves if _is_of_graph(leaf)]):
        return tf.timestamp()


def begun_after(time: tf.Tensor, structure):
    """Returns a structure of tensors for those who are to begin after a time was taken."""
    if tf.executing_eagerly():
        return structure
    with tf.control_dependencies([time]):
        return tf.nest.map_structure(_same, structure, expand_composites=True)


def _is_of_graph(leaf) -> bool:
    return tf.is_tensor(leaf) or isinstance(leaf, tf.Operation)


def _same(leaf):
    if not tf.is_tensor(leaf):
        return leaf
    with tf.device(leaf.device):
        return tf.identity(leaf)
