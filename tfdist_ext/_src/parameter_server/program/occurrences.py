"""Keeps the gradients of a repeated ID apart in a push and in its round, as Keras does on one device."""

from __future__ import annotations

import enum
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.sharding.members import members_of
from tfdist_ext._src.sharding.storage import Storage, storage_of
from tfdist_ext._src.step import reach
from tfdist_ext._src.step.keras import batch_statistics, repeated_ids


class Repeats(enum.Enum):
    """How the rows of a sparse gradient travel."""

    SUMMED = "every row once"
    APART = "a row for each occurrence"
    NUMBERED = "a row for each occurrence, which all pushes share; see `repeated_ids.numbered`"

    def combined(self, rows: tf.IndexedSlices) -> tf.IndexedSlices:
        """Returns the gradient of several pushes, given their concatenated rows."""
        return rows if self is Repeats.APART else sparse_gradients.summed(rows)

    def for_update(self, gradient: tf.IndexedSlices, num_rows: int) -> tf.IndexedSlices:
        """Returns a combined gradient as the optimizer takes it."""
        if self is Repeats.SUMMED:
            sparse_gradients.distinct(gradient.indices)
            return gradient
        return tf.IndexedSlices(gradient.values, gradient.indices % num_rows, gradient.dense_shape)


def may_keep(strategy: Any, table: Storage) -> bool:
    """Returns whether the occurrences in a table stay apart for the optimizers that count them."""
    is_whole = table.is_plain and not table.sums_repeated_ids
    return is_whole and strategy.match_single_device and strategy.push_every_steps == 1


def repeats_of(
    strategy: Any, is_analyzed: bool, optimizer: keras.Optimizer, table: Storage, ids: tf.Tensor
) -> Repeats:
    """Returns how the gradient of some IDs travels. `is_analyzed` is false for a custom loop."""
    if not (may_keep(strategy, table) and repeated_ids.counts_occurrences(optimizer)):
        return Repeats.SUMMED
    is_shared = repeated_ids.are_shared(table.variable) if is_analyzed else _are_shared(ids)
    return Repeats.NUMBERED if is_shared else Repeats.APART


def note_summed(model: keras.Model) -> None:
    """Reports the tables that sum repeated IDs here, and not in one process."""
    strategy = model.distribute_strategy
    for layer in compat.layers_of(model):
        table = compat.table_of(layer) if isinstance(layer, keras.layers.Embedding) else None
        if table is None or not layer.trainable or members_of(table):
            continue
        if sparse_gradients.is_lazy(table):
            repeated_ids.note_summed(model.optimizer, "pass `lazy=False`")
        elif sparse_gradients.is_summed(table):
            continue
        elif not storage_of(table).is_plain:
            repeated_ids.note_summed(model.optimizer, "do not shard the table")
        elif not strategy.match_single_device:
            repeated_ids.note_summed(model.optimizer, batch_statistics.MATCH)


def _are_shared(ids: tf.Tensor) -> bool:
    """Returns whether IDs depend on the batch only through the shape of an example."""
    lengths = {
        op.name
        for op in reach.sources(ids)
        if op.type == "StridedSlice"
        and op.inputs[0].op.type == "Shape"
        and tf.get_static_value(op.inputs[1]) not in (None, 0)
    }
    return not reach.is_computed_from_the_batch(ids, lengths)
