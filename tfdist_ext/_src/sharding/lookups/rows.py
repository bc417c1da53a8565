"""Gives the result of a lookup the shape of its IDs, and a sparse gradient for its table."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.sharding.lookups.stacks import Found, Lookup


def in_shape_of(ids: tf.Tensor, rows_of: Callable[[tf.Tensor], tf.Tensor], device: str = "") -> tf.Tensor:
    """Applies a lookup of an int64 vector to IDs of any shape, which are flattened on `device` if one is given."""
    with tf.device(device) if device else contextlib.nullcontext():
        flat = tf.cast(ids if ids.shape.rank == 1 else tf.reshape(ids, [-1]), tf.int64)
    rows = rows_of(flat)
    shape = ids.shape.concatenate(rows.shape[1:])
    if ids.shape.rank and shape[1:].num_elements():
        rows = rows if ids.shape.rank == 1 else tf.reshape(rows, [-1, *shape[1:]])
    else:
        rows = tf.reshape(rows, tf.concat([tf.shape(ids), rows.shape[1:]], 0))
    rows.set_shape(shape)
    return rows


def rows_of(lookup: Lookup, found: Found, is_watched: bool, in_function: bool = False) -> tf.Tensor:
    """Returns the row of each ID.

    Args:
        lookup: The lookup.
        found: Its result, unknown to gradient tapes.
        is_watched: Whether the table has a gradient.
        in_function: Whether it also has one for tapes outside the function that is being traced.
    """
    variable, rows = lookup.table.variable, found.rows
    if found.places is not None:
        with compat.no_recording():
            rows = tf.gather(rows, found.places)

    def backward(dy: tf.Tensor) -> list[tf.Tensor]:
        dy = tf.convert_to_tensor(dy)
        if found.places is None:
            return [dy]
        if found.targets is None:
            return [tf.math.unsorted_segment_sum(dy, found.places, found.size)]
        # The keys that use the fallback row get zeros, so that the update counts them.
        sums = tf.math.unsorted_segment_sum(dy, tf.gather(found.targets, found.places), found.size)
        own, of_fallback = tf.split(sums, [-1, 1])
        return [own, tf.squeeze(of_fallback, [0])]

    def as_gradient(values: tf.Tensor) -> tf.IndexedSlices:
        if found.indices is not None:
            indices = _own(found.indices, variable)
        else:
            indices = lookup.ids % variable.shape[0] if lookup.problem is None else tf.identity(lookup.ids)
        return tf.IndexedSlices(values, indices, tf.constant(list(variable.shape), indices.dtype))

    source = lookup.table.value if is_watched else None
    others = [] if lookup.fallback is None else [lookup.fallback]
    return compat.with_row_gradient(source, rows, others, backward, as_gradient, in_function)


def _own(indices: tf.Tensor, variable: keras.Variable) -> tf.Tensor:
    """Returns distinct indices as a tensor of the current graph, which the backward graph of a function requires."""
    if tf.is_symbolic_tensor(indices) and indices.graph is not tf.compat.v1.get_default_graph():
        if compat.is_branch(indices.graph):
            raise NotImplementedError(
                f"A lookup in `{variable.path}` has no gradient inside `tf.cond`. Move it out of the branch."
            )
        return tf.identity(indices)
    return sparse_gradients.distinct(indices)
