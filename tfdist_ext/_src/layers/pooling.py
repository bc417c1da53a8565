"""Pools the embeddings of multi-hot features."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

Lookup = Callable[[tf.Tensor], tf.Tensor]


def check_combiner(combiner: object) -> None:
    """Raises a `ValueError` unless a layer's `combiner` is valid."""
    if combiner not in (None, "sum", "mean"):
        raise ValueError(f'Argument `combiner` must be "sum", "mean" or None; received {combiner!r}.')


def check_unweighted(layer: keras.Layer, weights: Any) -> None:
    """Raises a `ValueError` if a layer without a combiner receives weights."""
    if weights is not None:
        raise ValueError(
            f'Layer `{layer.name}` received `weights`, which require `combiner="sum"` or `"mean"`.'
        )


@tf.autograph.experimental.do_not_convert
def pool(
    rows_of: Lookup, ids: Any, weights: Any, combiner: str, mask_zero: bool
) -> tf.Tensor | tf.RaggedTensor:
    """Returns the weighted sum or mean of the rows along the last axis of dense, ragged or sparse IDs."""
    _check_structure(ids, weights)
    if isinstance(ids, tf.RaggedTensor) and ids.shape.rank > 2:
        pooled = pool(rows_of, ids.values, None if weights is None else weights.values, combiner, mask_zero)
        return ids.with_values(pooled)
    mismatch = "`weights` must have one entry for each ID."
    checks, total = [], functools.partial(tf.reduce_sum, axis=-2)
    if isinstance(ids, (tf.RaggedTensor, tf.SparseTensor)):
        segments = _segments(ids)
        count = ids.nrows() if isinstance(ids, tf.RaggedTensor) else ids.dense_shape[0]
        total = functools.partial(tf.math.unsorted_segment_sum, segment_ids=segments, num_segments=count)
        if weights is not None:
            is_equal = tf.raw_ops.Equal(x=segments, y=_segments(weights), incompatible_shape_error=False)
            checks = [tf.raw_ops.Assert(condition=tf.reduce_all(is_equal), data=[mismatch])]
        ids, weights = ids.values, None if weights is None else weights.values
    rows = rows_of(ids)
    if weights is None and not mask_zero and combiner == "sum":
        return total(rows)
    with tf.control_dependencies(checks):
        factors = tf.cast(ids != 0, rows.dtype) if mask_zero else tf.ones_like(ids, rows.dtype)
        factors = tf.expand_dims(factors if weights is None else factors * tf.cast(weights, rows.dtype), -1)
    pooled = total(rows * factors)
    return pooled if combiner == "sum" else tf.math.divide_no_nan(pooled, total(factors))


def _segments(lists: tf.RaggedTensor | tf.SparseTensor) -> tf.Tensor:
    return lists.value_rowids() if isinstance(lists, tf.RaggedTensor) else lists.indices[:, 0]


def _check_structure(ids: Any, weights: Any) -> None:
    rank = ids.shape.rank
    if rank is not None and (rank < 2 or (isinstance(ids, tf.SparseTensor) and rank > 2)):
        raise ValueError(
            "With a `combiner`, IDs must have shape `[batch, ..., ids]`, or `[batch, ids]` if they are sparse; "
            f"received shape {ids.shape}."
        )
    if weights is None:
        return
    is_alike = all(
        isinstance(ids, kind) == isinstance(weights, kind) for kind in (tf.RaggedTensor, tf.SparseTensor)
    )
    if not is_alike or not ids.shape.is_compatible_with(weights.shape):
        raise ValueError(
            f"`weights` must have the structure of the IDs, a {type(ids).__name__} of shape {ids.shape}; received a "
            f"{type(weights).__name__} of shape {weights.shape}."
        )
