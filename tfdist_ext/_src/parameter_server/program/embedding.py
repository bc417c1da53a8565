"""Makes `keras.layers.Embedding` validate its IDs and read only their rows from parameter servers."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.program import occurrences
from tfdist_ext._src.parameter_server.program.pulled import is_large
from tfdist_ext._src.parameter_server.program.worker_device import HOST
from tfdist_ext._src.sharding import ids as ids_lib
from tfdist_ext._src.sharding import initial_values
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.sharding.variable import read_rows, shards_of
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import trace
from tfdist_ext._src.step.check.isolation import trial_rows


def look_up(original: Callable[[keras.Layer, Any], Any]) -> Callable[[keras.Layer, Any], Any]:
    """Returns the replacement of `keras.layers.Embedding.call`."""

    @tf.autograph.experimental.do_not_convert
    def call(self: keras.layers.Embedding, inputs: Any) -> Any:
        table, replica = compat.table_of(self), replica_state.current_replica()
        if table is None or trace.current() is not None:
            return original(self, inputs)
        rows_of = None
        if replica is not None and replica.pulled is not None:
            # In a loop or a branch, only a whole table has a gradient outside of it.
            if is_large(table) and replica.pulled.reads_here:
                replica.capture.check_access(table, assigns=False)
                with tf.device(HOST):
                    ids = ids_lib.as_ids(inputs)
                keeps = replica.strategy is not None and occurrences.may_keep(
                    replica.strategy, storage_of(table)
                )
                rows = ids_lib.look_up(lambda some: replica.pulled.rows(table, some, keeps), ids)
                return keras.ops.cast(rows, self.compute_dtype)
        elif not _is_on_servers(table):
            return original(self, inputs)
        elif replica_state.is_trial() and is_large(table):
            stored = compat.stored(table)
            rows_of = functools.partial(trial_rows, stored, read=functools.partial(read_rows, stored))
        elif _is_too_large_to_copy(table) and table.value is compat.stored(table):  # Not in `stateless_call`.
            rows_of = functools.partial(read_rows, table.value)
        elif not tf.distribute.has_strategy() and not isinstance(self, ids_lib.StrictIds):
            return original(self, inputs)  # An export of Keras' own layer stays free of assertions.
        # A worker checks and routes IDs on its CPU, where the batch is read and where XLA does not drop assertions.
        is_on_worker = replica is not None and replica.pulled is not None and replica.pulled.reads_here
        with tf.device(HOST) if is_on_worker else contextlib.nullcontext():
            ids = ids_lib.checked(table, ids_lib.as_ids(inputs))
        if rows_of is None:
            return original(self, ids)
        rows = ids_lib.look_up(lambda some: rows_of(_non_negative(some, table.shape[0])), ids)
        return keras.ops.cast(rows, self.compute_dtype)

    return call


def _non_negative(ids: tf.Tensor, num_rows: int) -> tf.Tensor:
    return tf.cast(ids, tf.int32 if num_rows <= tf.int32.max else tf.int64) % num_rows


def _is_on_servers(table: keras.Variable) -> bool:
    return compat.stored(table) is not None and shards_of(table)[0].device.startswith("/job:ps/")


def _is_too_large_to_copy(table: keras.Variable) -> bool:
    return table.shape.num_elements() * compat.stored(table).dtype.size >= initial_values.LARGE_TABLE_BYTES
