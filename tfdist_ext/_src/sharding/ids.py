"""Validates the IDs of an embedding lookup. As in Keras, negative IDs count from the end of the table."""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import analysis_state, compat

Check = tuple[keras.Variable, tuple[tf.Tensor, tf.Tensor]]
_deferred: contextvars.ContextVar[tuple[tf.Graph | None, list[Check]]] = contextvars.ContextVar("deferred")


def out_of_range_message(table: keras.Variable) -> str:
    """Returns the error message, up to the offending ID."""
    return (
        f"An ID is out of range for embedding table `{table.path}` with {table.shape[0]} rows. Increase `input_dim`, "
        "or map IDs into range with `keras.layers.Hashing` or `IntegerLookup`. Received ID:"
    )


def as_ids(inputs: Any) -> tf.Tensor | tf.RaggedTensor | tf.SparseTensor:
    """Converts the input of an embedding layer to integers, as Keras does."""
    ids = keras.ops.convert_to_tensor(inputs)
    return ids if ids.dtype in (tf.int32, tf.int64) else keras.ops.cast(ids, "int32")


def look_up(rows_of: Callable[[tf.Tensor], tf.Tensor], inputs: Any) -> tf.Tensor | tf.RaggedTensor:
    """Applies a lookup of dense IDs to dense, ragged or sparse inputs. Missing sparse entries are ID 0."""
    ids = as_ids(inputs)
    if isinstance(ids, tf.RaggedTensor):
        return ids.with_flat_values(rows_of(ids.flat_values))
    return rows_of(tf.sparse.to_dense(tf.sparse.reorder(ids)) if isinstance(ids, tf.SparseTensor) else ids)


def zero_rows(table: keras.Variable, ids: tf.Tensor) -> tf.Tensor:
    """Returns zeros with the shape of a lookup."""
    if tf.is_symbolic_tensor(ids) and compat.is_inferring_shapes():  # Such a graph never runs.
        return tf.raw_ops.Placeholder(dtype=table.dtype, shape=ids.shape.concatenate(table.shape[1:]))
    return tf.gather(tf.zeros([1, *table.shape[1:]], table.dtype), tf.zeros_like(ids))


def wrapped(tables: Sequence[keras.Variable], ids: tf.Tensor, owners: tf.Tensor) -> tf.Tensor:
    """Like `checked`, for a vector of int64 IDs with the index of each one's table. Returns them non-negative."""
    limits = tf.gather(tf.constant([table.shape[0] for table in tables], tf.int64), owners)
    invalid = tf.where((ids < -limits) | (ids >= limits))[:, 0]
    # The added position stands in if all are valid.
    first = tf.concat([invalid, [tf.size(ids, tf.int64)]], 0)[0]
    owner, value = (tf.pad(vector, [[0, 1]])[first] for vector in (owners, ids))
    message = tf.gather(list(map(out_of_range_message, tables)), owner)
    check = tf.raw_ops.Assert(condition=tf.size(invalid) == 0, data=[message, value])
    if tf.is_symbolic_tensor(ids):
        compat.run_independently(check)  # It is created after the operations that use the rows.
    with tf.control_dependencies([check]):
        return ids % limits


def checked(table: keras.Variable, ids: Any) -> Any:
    """Returns `ids` after an assertion that raises `tf.errors.InvalidArgumentError`. Under XLA, see `deferring`."""
    if isinstance(ids, (tf.RaggedTensor, tf.SparseTensor)):
        return ids.with_values(checked(table, ids.values))
    graph, deferred = _deferred.get((None, []))
    is_deferred = graph is tf.compat.v1.get_default_graph()
    if (compat.is_compiling() and not is_deferred) or analysis_state.active.trace is not None:
        return ids
    # Raw operations, because the analysis of custom steps counts the calls of `tf.reduce_max`.
    flat = tf.cast(tf.reshape(ids, [-1]), tf.int64)
    # `Min` has no GPU kernel for int64. Unlike `-flat`, `-1 - flat` cannot overflow.
    lowest, highest = -1 - tf.raw_ops.Max(input=-1 - flat, axis=0), tf.raw_ops.Max(input=flat, axis=0)
    is_low = lowest < -table.shape[0]
    verdict = ~is_low & (highest < table.shape[0]), tf.where(is_low, lowest, highest)
    if is_deferred:
        deferred.append((table, verdict))
        return ids
    with tf.control_dependencies([assertion(table, *verdict)]):
        return tf.identity(ids)


def assertion(table: keras.Variable, is_valid: tf.Tensor, extreme: tf.Tensor) -> tf.Operation:
    """Returns the operation that fails with a table's extreme ID unless all IDs are valid."""
    return tf.raw_ops.Assert(condition=is_valid, data=[out_of_range_message(table), extreme])


@contextlib.contextmanager
def deferring(checks: list[Check]) -> Iterator[None]:
    """Collects the arguments of `assertion` for the lookups of the current graph, because XLA ignores assertions."""
    token = _deferred.set((tf.compat.v1.get_default_graph(), checks))
    try:
        yield
    finally:
        _deferred.reset(token)


class StrictIds:
    """Marks embedding layers whose IDs are validated on every kind of device."""
