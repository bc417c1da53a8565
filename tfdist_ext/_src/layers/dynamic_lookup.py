"""Looks up a dynamic table wherever it is, with a gradient that is indexed by keys."""

from __future__ import annotations

import dataclasses
import functools

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import disk_table
from tfdist_ext._src.sharding import ids as ids_lib
from tfdist_ext._src.sharding.dynamic import keys as keys_lib
from tfdist_ext._src.sharding.dynamic.table import DynamicTable
from tfdist_ext._src.sharding.lookups import rows
from tfdist_ext._src.sharding.lookups.stacks import Found, Lookup
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import trace
from tfdist_ext._src.step.check.isolation import trial_rows
from tfdist_ext._src.step.keras.hooks import is_synchronous
from tfdist_ext._src.synchronous.tables import lookups


def rows_of(table: DynamicTable, fallback: keras.Variable, ids: tf.Tensor, admits: bool) -> tf.Tensor:
    """Returns the row of each int64 ID, or the fallback row. With `admits`, due IDs have their initial rows."""
    if compat.stored(table.variable) is None or compat.is_inferring_shapes():
        return ids_lib.zero_rows(table.variable, ids)
    if table.frozen is not None:
        return rows.in_shape_of(ids, functools.partial(_frozen_rows, table, fallback, admits))
    if (stand_in := _stand_in(table, ids)) is not None:
        return stand_in + fallback

    def flat_rows(flat: tf.Tensor) -> tf.Tensor:
        lookup = Lookup(
            storage_of(table.variable), flat, fallback=tf.convert_to_tensor(fallback), admits=admits
        )
        return _with_gradient(table, lookup, _find(lookup))

    return rows.in_shape_of(ids, flat_rows)


def stacked_rows(
    table: DynamicTable, fallbacks: keras.Variable, keys: tf.Tensor, admits: bool
) -> tuple[tf.Tensor, tf.Tensor]:
    """Like `rows_of` for a vector of stacked keys. Returns some rows, and the position of each key's among them."""
    if compat.stored(table.variable) is None or compat.is_inferring_shapes():
        return ids_lib.zero_rows(table.variable, keys), tf.range(tf.size(keys))
    if table.frozen is not None or replica_state.is_trial() or trace.current() is not None:
        own = tf.gather(
            fallbacks * 1, keys_lib.tables_in_stack(keys)
        )  # The product makes the gradient dense.
        return rows_of(table, own, keys, admits), tf.range(tf.size(keys))
    lookup = Lookup(storage_of(table.variable), keys, admits=admits)
    found = _find(dataclasses.replace(lookup, fallback=tf.zeros(fallbacks.shape[1:], fallbacks.dtype)))
    values = _with_gradient(table, lookup, Found(found.rows, indices=found.indices))
    is_missing = tf.cast(found.targets == tf.size(found.targets, tf.int64), tf.int64)
    places = tf.cast(found.targets + is_missing * keys_lib.tables_in_stack(found.indices), tf.int32)
    return tf.concat([values, fallbacks * 1], 0), tf.gather(places, found.places)


def _with_gradient(table: DynamicTable, lookup: Lookup, found: Found) -> tf.Tensor:
    if compat.is_exporting():
        compat.export_with(table.maps[0].totals, _IndexLoader(table))
    replica = replica_state.current_replica()
    is_watched = table.variable.trainable and disk_table.reader_of(table.variable) is None
    # A tape cannot watch a mirrored variable in cross-replica context.
    is_watched &= not (
        is_synchronous(tf.distribute.get_strategy()) and tf.distribute.in_cross_replica_context()
    )
    is_local = not lookup.table.exchanges_rows and (replica is None or replica.pulled is None)
    return rows.rows_of(lookup, found, is_watched, is_local and not tf.executing_eagerly())


def contains(table: DynamicTable, ids: tf.Tensor) -> tf.Tensor:
    """Returns whether each int64 ID has a row."""
    if table.frozen is not None:
        return tf.reshape(table.frozen.find(table.keys_of(tf.reshape(ids, [-1])))[1], tf.shape(ids))
    fallback = tf.zeros(table.variable.shape[1:], table.variable.dtype)
    found = _find(Lookup(storage_of(table.variable), tf.reshape(ids, [-1]), fallback=fallback))
    is_known = found.targets < tf.size(found.targets, tf.int64)
    return tf.reshape(tf.gather(is_known, found.places), tf.shape(ids))


class _IndexLoader(tf.saved_model.experimental.TrackableResource):
    """Builds the hash tables of a table when a SavedModel is loaded, instead of in each of its first requests.

    Every loader runs the initializers of resources after it has restored the variables.
    """

    def __init__(self, table: DynamicTable):
        super().__init__()
        self._table = table

    def _create_resource(self) -> tf.Tensor:
        return tf.raw_ops.MutexV2()  # Unused: operations address the hash tables by name.

    def _initialize(self) -> None:
        contains(self._table, tf.constant([tf.int64.min]))  # In a stack, this is a key of the first table.


def _frozen_rows(table: DynamicTable, fallback: keras.Variable, admits: bool, ids: tf.Tensor) -> tf.Tensor:
    assert table.frozen is not None
    if admits:
        raise ValueError(
            f"`{table.name}` is called with `training=True`, but an export cannot admit IDs. Call the layer with "
            "`training=False`, or set its `trainable` to False."
        )
    found, is_known = table.frozen.find(table.keys_of(ids))
    return tf.where(is_known[:, None], found, fallback)


def _find(lookup: Lookup) -> Found:
    table, replica = lookup.table, replica_state.current_replica()
    if compat.is_compiling():
        raise NotImplementedError(
            f"XLA cannot compile the hash table of `{table.name}`. Use `jit_compile=False`."
        )
    if replica is not None and replica.pulled is not None:
        if not replica.pulled.reads_here:
            raise NotImplementedError(
                f"`{table.name}` is on parameter servers. Move its lookup out of the `tf.cond` or `tf.while_loop`."
            )
        replica.capture.check_access(table.variable, assigns=False)
        return replica.pulled.find(lookup)
    with compat.no_recording():
        table.variable.value  # noqa: B018 - a step's scope notices reads that follow the update
    return lookups.find(lookup)


def _stand_in(table: DynamicTable, ids: tf.Tensor) -> tf.Tensor | None:
    """Returns rows with the structure of a lookup if a step is only analyzed or checked; else None."""
    variable = table.variable
    if replica_state.is_trial():
        return trial_rows(
            compat.stored(variable),
            ids % variable.shape[0],
            lambda flat: table.rules.initial_rows(keys_lib.keys_of(flat), tf.constant(0, tf.int64)),
        )
    if trace.current() is not None:
        value, storage = variable.value, storage_of(variable)
        return tf.gather(storage.local_part if storage.exchanges_rows else value, ids)
    return None
