"""Chooses the example that an empty replica computes on, when it must take part in global batch statistics.

A row of zeros costs no message. Where the model may reject it, sizes and keys come from the first replica.
"""

from __future__ import annotations

from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.keras import known_code, replica_collectives
from tfdist_ext._src.step.replica_state import ReplicaState
from tfdist_ext._src.synchronous.steps import step_batches


def rows_or_stand_in(model: keras.Model, place: ReplicaState, data: Any, is_first: tf.Tensor) -> Any:
    """Returns a replica's examples, or one that the model accepts. Runs on every replica."""
    data = _with_valid_sizes(data, place.has_rows, is_first)
    dense = [leaf for leaf in tf.nest.flatten(data) if _is_dense(leaf)]
    if tf.executing_eagerly() or not (dense and all(leaf.shape[0] for leaf in dense)):
        data = step_batches.rows_or_zeros(place.has_rows, data)
    lookups = (keras.layers.IntegerLookup, keras.layers.StringLookup)
    if any(isinstance(one, lookups) and not one.num_oov_indices for one in compat.layers_of(model)):
        dtypes = [tf.string, tf.int32, tf.int64, tf.float32, tf.float64]
    else:  # Custom code may parse or decode strings.
        dtypes = [tf.string] if known_code.needs_analysis(model, "train_step") else []
    for dtype in dtypes:
        data = _with_valid_keys(place, data, is_first, dtype)
    return data


def _is_dense(leaf: object) -> bool:
    return isinstance(leaf, tf.Tensor) and bool(leaf.shape.rank)


def _replaced(data: Any, old: list[tf.Tensor], new: list[tf.Tensor]) -> Any:
    by_id = {id(a): tf.ensure_shape(b, a.shape) for a, b in zip(old, new, strict=True)}
    return tf.nest.map_structure(lambda leaf: by_id.get(id(leaf), leaf), data)


def _with_valid_sizes(data: Any, has_rows: tf.Tensor, is_first: tf.Tensor) -> Any:
    """Replaces the variable sizes of an empty batch. They are 0 once a worker's files have ended."""
    varying = [x for x in tf.nest.flatten(data) if _is_dense(x) and None in x.shape[1:]]
    if not varying:
        return data
    own = tf.cast(tf.concat([tf.shape(x)[1:] for x in varying], 0), tf.float64)
    first = tf.distribute.get_replica_context().all_reduce("SUM", tf.where(is_first, own, 0))
    sizes = tf.split(tf.cast(tf.where(has_rows, own, first), tf.int32), [x.shape.rank - 1 for x in varying])
    pairs = zip(varying, sizes, strict=True)
    return _replaced(
        data, varying, [tf.reshape(x, tf.concat([tf.shape(x)[:1], size], 0)) for x, size in pairs]
    )


def _with_valid_keys(place: ReplicaState, data: Any, is_first: tf.Tensor, dtype: tf.DType) -> Any:
    """Fills the components of one dtype with the first example of the global batch."""
    keys = [x for x in tf.nest.flatten(data) if _is_dense(x) and x.dtype == dtype]
    if not keys:
        return data
    rows = [tf.reshape(x[:1], [-1]) for x in keys]
    own = tf.concat(rows, 0)
    first = replica_collectives.gather_constant_rows(place, own[: tf.where(is_first, tf.size(own), 0)])
    # A replica with examples may have other sizes, and ignores the result.
    parts = tf.split(tf.concat([first, own], 0)[: tf.size(own)], list(map(tf.size, rows)))
    pairs = zip(keys, parts, strict=True)
    return _replaced(
        data, keys, [tf.where(place.has_rows, x, tf.reshape(p, tf.shape(x[:1]))) for x, p in pairs]
    )
