"""Tracks the tables whose IDs all replicas share, and reports where repeated IDs differ from one device."""

from __future__ import annotations

import weakref

import keras
import tensorflow as tf

from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.step.keras import differences, known_code

_LINEAR = (keras.optimizers.SGD, keras.optimizers.Lion, sparse_gradients.RowWise)
_shared: weakref.WeakValueDictionary[int, keras.Variable] = weakref.WeakValueDictionary()


def mark_shared(table: keras.Variable, is_shared: bool) -> None:
    """Records whether all replicas look up the same IDs, such as positions, which one device looks up only once."""
    if is_shared:
        _shared[id(table)] = table
    else:
        _shared.pop(id(table), None)


def are_shared(table: keras.Variable) -> bool:
    """Returns what the latest analysis of a training step has passed to `mark_shared`."""
    return id(table) in _shared


def numbered(gradient: tf.IndexedSlices, num_rows: int) -> tf.IndexedSlices:
    """Gives each occurrence an index of its own, which it has on all replicas."""
    ids = tf.cast(gradient.indices, tf.int64)
    return tf.IndexedSlices(
        gradient.values, tf.range(tf.size(ids, tf.int64)) * num_rows + ids, gradient.dense_shape
    )


def note_summed(optimizer: keras.Optimizer, remedy: str) -> None:
    """Reports that the gradients of repeated IDs are summed, if that changes the updates of an optimizer."""
    if counts_occurrences(optimizer):
        differences.note("the gradients of repeated embedding IDs are summed", remedy)


def counts_occurrences(optimizer: keras.Optimizer) -> bool:
    """Returns whether an optimizer's update changes if the gradients of repeated IDs are summed first."""
    if not (
        known_code.is_known(type(optimizer).apply) and known_code.is_known(type(optimizer).apply_gradients)
    ):
        return True
    if isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
        return counts_occurrences(optimizer.inner_optimizer)
    clips = optimizer.clipnorm or optimizer.clipvalue or optimizer.global_clipnorm
    # Accumulation makes gradients dense on one device too.
    is_linear = known_code.is_known(optimizer.update_step) and isinstance(optimizer, _LINEAR) and not clips
    return not (is_linear or optimizer.gradient_accumulation_steps)
