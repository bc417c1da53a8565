"""The hash table that finds the row of a key. It is a cache of a map's variables, and is never saved.

Operations address it by name, so a function captures nothing and a SavedModel needs no initializer. It holds the
version of the variables that it describes. Whatever assigns them, the next use rebuilds it.
"""

from __future__ import annotations

import contextlib
import math
import uuid
import weakref
from collections.abc import Callable

import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.sharding.dynamic import keys as keys_lib

# The fraction of the buckets that a full map uses at most, and at which the keys of evicted IDs are dropped.
_FULL_LOAD, _REBUILD_LOAD = 0.7, 0.8

_names: dict[int, str] = {}
_abandoned: list[tuple[str, str]] = []


class Index:
    """The operations on a hash table within a `tf.function`.

    Args:
        handle: The hash table.
        mutex: What excludes concurrent changes, or None if there are none.
        size: The result of `num_buckets`.
        contents: Returns the keys and the rows that the variables hold.
        version: Reads the positive int32 version of the variables.
    """

    def __init__(
        self,
        handle: tf.Tensor,
        mutex: tf.Tensor | None,
        size: tf.Tensor,
        contents: Callable[[], tuple[tf.Tensor, tf.Tensor]],
        version: Callable[[], tf.Tensor],
    ):
        self._handle, self._mutex, self._size, self._contents, self._version = (
            handle,
            mutex,
            size,
            contents,
            version,
        )

    def find(self, keys: tf.Tensor) -> tf.Tensor:
        """Returns a row for each key, which is right if the key is in the map. The caller checks that."""
        rows = tf.raw_ops.LookupTableFindV2(table_handle=self._handle, keys=keys, default_value=0)
        rows.set_shape(keys.shape)
        return rows

    def insert(self, keys: tf.Tensor, rows: tf.Tensor, version: tf.Tensor) -> tf.Operation:
        """Adds the keys that the next version of the variables has."""
        return _insert(self._handle, keys, rows, version)

    def refresh(self) -> None:
        """Makes `find` see the variables. If they only differ because an update is running, it waits for that."""
        if self._mutex is None:
            self._rebuild_if(self._is_stale())
        else:
            _if(self._is_stale(), lambda: self._locked(lambda: self._rebuild_if(self._is_stale())))

    def updating(self, update: Callable[[], tf.Tensor]) -> tf.Tensor:
        """Refreshes the table and calls a function that changes it, whose result must wait for all changes."""

        def refresh_and_update() -> tf.Tensor:
            used = tf.cast(tf.raw_ops.LookupTableSizeV2(table_handle=self._handle) / self._size, tf.float32)
            self._rebuild_if(self._is_stale() | (used > _REBUILD_LOAD))
            return update()

        return refresh_and_update() if self._mutex is None else self._locked(refresh_and_update)

    def _locked(self, function: Callable[[], tf.Tensor]) -> tf.Tensor:
        lock = tf.raw_ops.MutexLock(mutex=self._mutex)
        with tf.control_dependencies([lock]):
            result = function()
        with tf.control_dependencies([result]):
            released = tf.raw_ops.ConsumeMutexLock(mutex_lock=lock)
        with tf.control_dependencies([released]):
            return tf.identity(result)

    def _is_stale(self) -> tf.Tensor:
        return tf.not_equal(self.find(tf.constant(keys_lib.VERSION, tf.int64)), self._version())

    def _rebuild_if(self, condition: tf.Tensor) -> tf.Tensor:
        def rebuild() -> tf.Tensor:
            # Importing a finished table is atomic for concurrent readers.
            scratch = tf.raw_ops.AnonymousMutableDenseHashTable(**_settings())
            # The kernel needs a matrix, and shape inference accepts only a vector.
            empty = tf.compat.v1.placeholder_with_default(tf.zeros(tf.stack([self._size, 1]), tf.int64), None)
            tf.raw_ops.LookupTableImportV2(table_handle=scratch, keys=empty, values=tf.cast(empty, tf.int32))
            _insert(scratch, *self._contents(), self._version())
            keys, rows = tf.raw_ops.LookupTableExportV2(
                table_handle=scratch, Tkeys=tf.int64, Tvalues=tf.int32
            )
            imported = tf.raw_ops.LookupTableImportV2(table_handle=self._handle, keys=keys, values=rows)
            with tf.control_dependencies([imported]):
                return tf.constant(True)

        return _if(condition, rebuild)


def num_buckets(num_rows: int) -> int:
    """Returns the size of the hash table for a number of rows."""
    return 2 ** math.ceil(math.log2((num_rows + 4) / _FULL_LOAD))


def num_bytes(num_rows: int) -> int:
    """Returns the memory of the hash table for a number of rows."""
    return 12 * num_buckets(num_rows)


def handles_of(entries: tf.Variable) -> tuple[tf.Tensor, tf.Tensor | None]:
    """Returns the hash table for a plain variable, on the current device, and its mutex if it needs one."""
    key = id(entries)
    if key not in _names:
        _names[key] = f"id_index_{uuid.uuid4().hex}"
        host = tf.DeviceSpec.from_string(entries.device).replace(device_type="CPU", device_index=0)
        weakref.finalize(entries, lambda: _abandoned.append((_names.pop(key), host.to_string())))
    handles = (
        _open(_names[key]),
        tf.raw_ops.MutexV2(shared_name=_names[key]) if is_on_server(entries) else None,
    )
    for handle in filter(tf.is_symbolic_tensor, handles):
        compat.run_independently(handle.op)  # It would otherwise wait for the collectives of a step.
    return handles


def is_on_server(variable: tf.Variable) -> bool:
    """Returns whether workers use a variable concurrently."""
    return variable.device.startswith("/job:ps/")


def release_abandoned() -> None:
    """Frees the hash tables of deleted variables. A finalizer could not: it may run within any other operation."""
    while _abandoned:
        name, device = _abandoned.pop()
        with tf.init_scope(), contextlib.suppress(tf.errors.OpError), tf.device(device):
            tf.raw_ops.DestroyResourceOp(resource=_open(name))


def _settings() -> dict[str, object]:
    return {
        "empty_key": tf.constant(keys_lib.EMPTY, tf.int64),
        "deleted_key": tf.constant(keys_lib.DELETED, tf.int64),
        "value_dtype": tf.int32,
        "initial_num_buckets": 4,
        "max_load_factor": 0.95,
    }


def _open(name: str) -> tf.Tensor:
    return tf.raw_ops.MutableDenseHashTableV2(shared_name=name, **_settings())


def _insert(handle: tf.Tensor, keys: tf.Tensor, rows: tf.Tensor, version: tf.Tensor) -> tf.Operation:
    return tf.raw_ops.LookupTableInsertV2(
        table_handle=handle,
        keys=tf.concat([keys, [keys_lib.VERSION]], 0),
        values=tf.concat([tf.cast(rows, tf.int32), [version]], 0),
    )


def _if(condition: tf.Tensor, function: Callable[[], tf.Tensor]) -> tf.Tensor:
    return tf.cond(condition, function, lambda: tf.constant(False))
