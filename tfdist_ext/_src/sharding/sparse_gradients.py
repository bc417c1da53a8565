"""Decides which tables an optimizer updates by rows, and keeps their gradients sparse up to the update."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives import local
from tfdist_ext._src.sharding import squared_rows

# Rows without a gradient stay as they are, so that updating only the others is the same algorithm.
_EXACT_BY_ROWS = (keras.optimizers.SGD, keras.optimizers.Adagrad)
# Above the vocabularies of language models, for which dense updates are usual.
_COSTLY_ROWS = 300_000

# Comparing Keras variables compares their values, so they cannot be members of a set.
_lazy: weakref.WeakValueDictionary[int, keras.Variable] = weakref.WeakValueDictionary()
_summed: weakref.WeakValueDictionary[int, keras.Variable] = weakref.WeakValueDictionary()
_distinct: weakref.WeakValueDictionary[int, tf.Tensor] = weakref.WeakValueDictionary()
_reported: weakref.WeakSet[keras.Optimizer] = weakref.WeakSet()


class RowWise:
    """Marks an optimizer that sums repeated IDs, updates only their rows, and needs all columns of a table's row."""


def is_row_wise(optimizer: keras.Optimizer, variable: keras.Variable | tf.Variable) -> bool:
    """Returns whether a variable is a table of a `RowWise` optimizer."""
    is_table = isinstance(variable, keras.Variable) and variable.ndim == 2 and variable.name == "embeddings"
    return is_table and isinstance(optimizer, RowWise)


def mark_lazy(variable: keras.Variable) -> None:
    """Lets every optimizer update only the touched rows of a table, which changes Adam and momentum."""
    _lazy[id(variable)] = _summed[id(variable)] = variable


def mark_summed(variable: keras.Variable) -> None:
    """Has the gradients of repeated IDs summed on a single replica too."""
    _summed[id(variable)] = variable


def is_lazy(variable: keras.Variable) -> bool:
    """Returns whether `mark_lazy` was called on a table."""
    return id(variable) in _lazy


def is_summed(variable: keras.Variable) -> bool:
    """Returns whether `mark_summed` or `mark_lazy` was called on a table."""
    return id(variable) in _summed


def any_is_summed() -> bool:
    """Returns whether this process has a table that `is_summed`."""
    return bool(_summed)


def is_exact_by_rows(optimizer: keras.Optimizer) -> bool:
    """Returns whether an optimizer leaves the rows without a gradient as they are, also if the table is not lazy."""
    kind = type(optimizer)  # A subclass may have another rule.
    return RowWise in kind.__bases__ or (kind in _EXACT_BY_ROWS and not vars(optimizer).get("momentum"))


def updates_rows_only(optimizer: keras.Optimizer, variable: keras.Variable) -> bool:
    """Returns whether the update rule changes only the rows that a sparse gradient has."""
    return isinstance(variable, keras.Variable) and (is_exact_by_rows(optimizer) or is_lazy(variable))


def values_of(gradient: Any) -> Any:
    """Returns the rows of a sparse gradient, or a dense gradient itself."""
    return gradient.values if isinstance(gradient, tf.IndexedSlices) else gradient


def with_values(gradient: Any, values: tf.Tensor) -> Any:
    """Inverts `values_of`."""
    if isinstance(gradient, tf.IndexedSlices):
        return tf.IndexedSlices(values, gradient.indices, gradient.dense_shape)
    return values


def summed(gradient: Any) -> Any:
    """Returns a gradient in which no row is repeated."""
    may_repeat = isinstance(gradient, tf.IndexedSlices) and not is_distinct(gradient.indices)
    return local.sum_duplicate_rows(gradient) if may_repeat else gradient


def distinct(rows: tf.Tensor) -> tf.Tensor:
    """Marks the indices of a gradient as free of repetitions, which allows faster updates."""
    if tf.is_symbolic_tensor(rows):
        _distinct[id(rows)] = rows
    return rows


def is_distinct(rows: tf.Tensor) -> bool:
    """Returns whether the indices of a gradient are known to be free of repetitions."""
    if not tf.is_symbolic_tensor(rows):
        return False
    if rows.op.type == "StridedSlice" and rows.op.inputs[0].shape.rank == 1 and id(rows) not in _distinct:
        return is_distinct(rows.op.inputs[0])
    return id(rows) in _distinct or (rows.op.type == "Unique" and rows.value_index == 0)


def clipped(
    optimizer: keras.Optimizer, clip: Callable[[list[Any]], list[Any]], gradients: list[Any]
) -> list[Any]:
    """Applies Keras' `clip` without making sparse gradients dense, as its `global_clipnorm` would."""
    if (optimizer.clipnorm or optimizer.global_clipnorm) and any(map(squared_rows.has_squares, gradients)):
        return squared_rows.clipped(optimizer, functools.partial(clipped, optimizer, clip), gradients)
    if isinstance(optimizer, RowWise):
        gradients = list(map(summed, gradients))
    if not optimizer.global_clipnorm:
        return clip(gradients)
    # Keras sums repeated rows when it densifies, which is after it has computed the norm.
    return list(map(summed, map(with_values, gradients, clip(list(map(values_of, gradients))))))


def report_dense_updates(
    optimizer: keras.Optimizer, gradients: Sequence[Any], variables: Sequence[Any]
) -> None:
    """Warns once per optimizer if its cost grows with the size of large embedding tables."""
    if (inners := compat.innermost_optimizers(optimizer)) != [optimizer]:
        for inner in inners:
            known = set(map(id, compat.variables_of(inner)))
            report_dense_updates(inner, gradients, [v if id(v) in known else None for v in variables])
        return
    costly = [
        (variable, remedy)
        for gradient, variable in zip(gradients, variables, strict=False)
        if isinstance(variable, keras.Variable) and variable.ndim and variable.shape[0] >= _COSTLY_ROWS
        if (remedy := _remedy(optimizer, gradient, variable))
    ]
    if costly and optimizer not in _reported:
        _reported.add(optimizer)
        num_bytes = sum(table.shape.num_elements() * tf.as_dtype(table.dtype).size for table, _ in costly)
        others = f" and {len(costly) - 1} more" if len(costly) > 1 else ""
        logging.warning(
            "`%s` rewrites all %.0f MB of embedding table `%s`%s, and any slots, in every step. Only speed and memory "
            "are affected. To update only the rows of the batch, %s.",
            *(type(optimizer).__name__, num_bytes / 1e6, costly[0][0].path, others, costly[0][1]),
        )


def _remedy(optimizer: keras.Optimizer, gradient: Any, variable: keras.Variable) -> str | None:
    if variable.name == "embeddings" and (variable.regularizer or variable.constraint):
        return "replace the table's regularizer or constraint with an `activity_regularizer`"
    if not isinstance(gradient, tf.IndexedSlices):
        return None
    if not updates_rows_only(optimizer, variable):
        return "use Adagrad, SGD without momentum, or `tfdist_ext.layers.ShardedEmbedding(lazy=True)`"
    if compat.decays(optimizer, variable):
        return 'call `optimizer.exclude_from_weight_decay(var_names=["embeddings"])`'
    if optimizer.use_ema or optimizer.gradient_accumulation_steps:
        return "turn off `use_ema` and `gradient_accumulation_steps`"
    return None
