"""The hash table that finds the row of a key. It is a cache of a map's variables, and is never saved.

Operations address it by name, so a function captures nothing. It holds the version of the variables that it
describes. Whatever assigns them, the next use rebuilds it.
"""

from __future__ import annotations

import contextlib
import math
import uuid
import weakref
from collections.abc import Callable, Sequence
from typing import TypeVar

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.dynamic import keys as keys_lib

# The fraction of the buckets that a full map uses at most, and at which the keys of evicted IDs are dropped.
_FULL_LOAD, _REBUILD_LOAD = 0.7, 0.8

_T = TypeVar("_T")
_names: dict[int, str] = {}
_abandoned: list[tuple[str, str]] = []


def find(handles: Sequence[tf.Tensor], keys: Sequence[tf.Tensor]) -> list[tf.Tensor]:
    """Returns the int32 values of each hash table's keys, or 0."""
    zero, found = tf.constant(0), []
    for handle, own in zip(handles, keys, strict=True):
        found.append(tf.raw_ops.LookupTableFindV2(table_handle=handle, keys=own, default_value=zero))
        found[-1].set_shape(own.shape)
    return found


def buckets_of(handle: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    """Returns the keys and the values in the buckets of a hash table, as two columns that share its memory."""
    return tf.raw_ops.LookupTableExportV2(table_handle=handle, Tkeys=tf.int64, Tvalues=tf.int32)


def insert(handle: tf.Tensor, keys: tf.Tensor, values: tf.Tensor) -> tf.Operation:
    """Adds keys with their rows, and the key `VERSION` with the version of the variables that have them."""
    return tf.raw_ops.LookupTableInsertV2(table_handle=handle, keys=keys, values=values)


def versions(handles: Sequence[tf.Tensor]) -> tf.Tensor:
    """Returns the version of each hash table; 0 if it is new."""
    return tf.stack(find(handles, [tf.constant(keys_lib.VERSION, tf.int64)] * len(handles)))


def is_crowded(handles: Sequence[tf.Tensor], num_buckets: tf.Tensor) -> tf.Tensor:
    """Returns whether each hash table has so many keys that those of evicted IDs must be dropped."""
    used = tf.stack([tf.raw_ops.LookupTableSizeV2(table_handle=handle) for handle in handles])
    return tf.cast(used / num_buckets, tf.float32) > _REBUILD_LOAD


def rebuild(
    handle: tf.Tensor, size: tf.Tensor, keys: tf.Tensor, rows: tf.Tensor, version: tf.Tensor
) -> tf.Tensor:
    """Replaces the contents of a hash table that has `size` buckets, and then returns True."""
    # Importing a finished table is atomic for concurrent readers.
    scratch = tf.raw_ops.AnonymousMutableDenseHashTable(**_settings())
    # The kernel needs a matrix, and shape inference accepts only a vector.
    empty = tf.compat.v1.placeholder_with_default(tf.zeros(tf.stack([size, 1]), tf.int64), None)
    tf.raw_ops.LookupTableImportV2(table_handle=scratch, keys=empty, values=tf.cast(empty, tf.int32))
    values = tf.concat([tf.cast(rows, tf.int32), [version]], 0)
    insert(scratch, tf.concat([keys, [keys_lib.VERSION]], 0), values)
    keys, values = buckets_of(scratch)
    imported = tf.raw_ops.LookupTableImportV2(table_handle=handle, keys=keys, values=values)
    with tf.control_dependencies([imported]):
        return tf.constant(True)


def locked(mutexes: Sequence[tf.Tensor], function: Callable[[], _T]) -> _T:
    """Calls a function while holding some mutexes. Its results must wait for all that it changes."""
    if not mutexes:
        return function()
    locks: list[tf.Tensor] = []
    for mutex in mutexes:
        with tf.control_dependencies(locks[-1:]):
            locks.append(tf.raw_ops.MutexLock(mutex=mutex))
    with tf.control_dependencies(locks[-1:]):
        results = function()
    with tf.control_dependencies(tf.nest.flatten(results)):
        released = [tf.raw_ops.ConsumeMutexLock(mutex_lock=lock) for lock in locks]
    with tf.control_dependencies(released):
        return tf.nest.map_structure(tf.identity, results)


def num_buckets(num_rows: int) -> int:
    """Returns the size of the hash table for a number of rows."""
    return 2 ** math.ceil(math.log2((num_rows + 4) / _FULL_LOAD))


def num_bytes(num_rows: int) -> int:
    """Returns the memory of the hash table for a number of rows."""
    return 12 * num_buckets(num_rows)


def handles_of(entries: Sequence[tf.Variable]) -> list[tf.Tensor]:
    """Returns the hash tables for plain variables, on the current device."""
    settings = _settings()
    return [
        _unordered(tf.raw_ops.MutableDenseHashTableV2(shared_name=_name_of(one), **settings))
        for one in entries
    ]


def mutexes_of(entries: Sequence[tf.Variable]) -> list[tf.Tensor]:
    """Returns the mutexes of those that need one."""
    return [_unordered(tf.raw_ops.MutexV2(shared_name=_name_of(one))) for one in entries if is_on_server(one)]


def is_on_server(variable: tf.Variable) -> bool:
    """Returns whether workers use a variable concurrently."""
    return variable.device.startswith("/job:ps/")


def release_abandoned() -> None:
    """Frees the hash tables of deleted variables. A finalizer could not: it may run within any other operation."""
    while _abandoned:
        name, device = _abandoned.pop()
        with tf.init_scope(), contextlib.suppress(tf.errors.OpError), tf.device(device):
            handle = tf.raw_ops.MutableDenseHashTableV2(shared_name=name, **_settings())
            tf.raw_ops.DestroyResourceOp(resource=handle)


def _settings() -> dict[str, object]:
    return {
        "empty_key": tf.constant(keys_lib.EMPTY, tf.int64),
        "deleted_key": tf.constant(keys_lib.DELETED, tf.int64),
        "value_dtype": tf.int32,
        "initial_num_buckets": 4,
        "max_load_factor": 0.95,
    }


def _name_of(entries: tf.Variable) -> str:
    key = id(entries)
    if key not in _names:
        _names[key] = f"id_index_{uuid.uuid4().hex}"
        host = tf.DeviceSpec.from_string(entries.device).replace(device_type="CPU", device_index=0)
        weakref.finalize(entries, lambda: _abandoned.append((_names.pop(key), host.to_string())))
    return _names[key]


def _unordered(handle: tf.Tensor) -> tf.Tensor:
    if tf.is_symbolic_tensor(handle):
        compat.run_independently(handle.op)  # It would otherwise wait for the collectives of a step.
    return handle
