"""Looks up a dynamic table wherever it is, with a gradient that is indexed by keys."""

from __future__ import annotations

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.keras_seams.hooks import is_synchronous
from tfdist_ext.sharding import disk_table
from tfdist_ext.sharding.dynamic import keys as keys_lib
from tfdist_ext.sharding.dynamic.functions import DUE, KNOWN
from tfdist_ext.sharding.dynamic.table import DynamicTable
from tfdist_ext.sharding.storage import storage_of
from tfdist_ext.step import replica_state
from tfdist_ext.step_analysis import trace
from tfdist_ext.step_check.isolation import trial_rows
from tfdist_ext.synchronous.tables import lookups


def rows_of(table: DynamicTable, fallback: keras.Variable, ids: tf.Tensor, admits: bool) -> tf.Tensor:
    """Returns the row of each int64 ID, or the fallback row. With `admits`, due IDs have their initial rows."""
    if (stand_in := _stand_in(table, ids)) is not None:
        return stand_in + fallback
    keys, positions = tf.unique(keys_lib.keys_of(tf.reshape(ids, [-1])))
    values, status = tf.split(fetch(table, keys), [table.variable.shape[1], 1], axis=1)
    # The gradient has zeros for the keys that use the fallback row, so that the update counts them.
    rows, count = (
        tf.concat([_watched(table, values, keys), tf.expand_dims(fallback, 0)], 0),
        tf.size(keys),
    )
    places = tf.where(tf.reshape(status, [-1]) >= (DUE if admits else KNOWN), tf.range(count), count)
    rows = tf.reshape(
        tf.gather(tf.identity_n([rows])[0], tf.gather(places, positions)),
        tf.concat([tf.shape(ids), rows.shape[1:]], 0),
    )
    return tf.ensure_shape(rows, ids.shape.concatenate(values.shape[1:]))


def fetch(table: DynamicTable, keys: tf.Tensor) -> tf.Tensor:
    """Returns the result of `Shard.read` for a vector of keys, unknown to gradient tapes."""
    variable, replica = table.variable, replica_state.current_replica()
    if compat.is_compiling():
        raise NotImplementedError(
            f"XLA cannot compile the hash table of `{table.name}`. Use `jit_compile=False`."
        )
    with compat.no_recording():
        if replica is not None and replica.pulled is not None:
            if not replica.pulled.reads_here:
                raise NotImplementedError(
                    f"`{table.name}` is on parameter servers. Move its lookup out of the `tf.cond` or `tf.while_loop`."
                )
            replica.capture.check_access(variable, assigns=False)
            return replica.pulled.fetch(variable, keys)
        variable.value  # noqa: B018 - a step's scope notices reads that follow the update
        if storage_of(variable).exchanges_rows:
            return lookups.fetch_by_keys(table, keys)
        return tf.stop_gradient(table.read(keys))


def _watched(table: DynamicTable, values: tf.Tensor, keys: tf.Tensor) -> tf.Tensor:
    """Returns the rows of some keys, whose gradient becomes that of the table."""
    if not table.variable.trainable or disk_table.reader_of(table.variable) is not None:
        return values
    source, shape = compat.stored(table.variable), table.variable.shape
    if is_synchronous(tf.distribute.get_strategy()) and tf.distribute.in_cross_replica_context():
        return values  # A tape cannot watch a mirrored variable there.

    def gradient_of(dy: tf.Tensor) -> tf.IndexedSlices:
        own = keys
        if tf.is_symbolic_tensor(keys) and keys.graph is not tf.compat.v1.get_default_graph():
            if compat.is_branch(keys.graph):
                raise NotImplementedError(
                    f"A lookup in `{table.name}` has no gradient inside `tf.cond`. Move it out of the branch."
                )
            own = tf.identity(keys)  # The backward graph of a function must have its own tensors.
        return tf.IndexedSlices(tf.convert_to_tensor(dy), own, tf.constant(list(shape), tf.int64))

    replica = replica_state.current_replica()
    is_pulled = replica is not None and replica.pulled is not None
    if not (is_pulled or storage_of(table.variable).exchanges_rows or tf.executing_eagerly()):
        values = compat.with_row_gradient(source, values, gradient_of)
    compat.record_row_read(source, values, gradient_of)
    return values


def _stand_in(table: DynamicTable, ids: tf.Tensor) -> tf.Tensor | None:
    """Returns rows with the structure of a lookup if a step is only built, analyzed or checked; else None."""
    variable, (num_rows, width) = table.variable, table.variable.shape
    if compat.stored(variable) is None or compat.is_inferring_shapes():
        return tf.zeros_like(ids, variable.dtype)[..., None] * tf.zeros([width], variable.dtype)
    if replica_state.is_trial():
        return trial_rows(
            compat.stored(variable),
            ids % num_rows,
            lambda flat: table.rules.initial_rows(keys_lib.keys_of(flat), tf.constant(0, tf.int64)),
        )
    if trace.current() is not None:
        value, storage = variable.value, storage_of(variable)
        return tf.gather(storage.local_part if storage.exchanges_rows else value, ids)
    return None
