"""Keeps an evaluator's large tables and their optimizer slots on its local disk instead of in memory.

A restore copies them into unnamed temporary files. The checkpoint's own files cannot serve lookups: the training job
may delete them at any time, which on a network file system also invalidates open files.
"""

from __future__ import annotations

import contextlib
import functools
import os
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster.discovery.evaluator import evaluator_name
from tfdist_ext._src.sharding import ids
from tfdist_ext._src.sharding.initial_values import InitialValue
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.variable import rows_per_chunk

# Concurrent lookups would hand over the interpreter lock at every row.
_reading = threading.Lock()
_table_shapes: set[tuple[int, ...]] = set()


class RowFile:
    """A temporary file with consecutive chunks of rows. It is deleted with this object, or when the process ends."""

    def __init__(self, chunks: Iterable[tf.Tensor]):
        with tempfile.TemporaryFile(prefix="table-") as file:
            for chunk in chunks:
                self._dtype, self._width = chunk.dtype, chunk.shape[1]
                file.write(chunk.numpy().view(np.uint8))
            self._descriptor = os.dup(file.fileno())
            weakref.finalize(self, os.close, self._descriptor)

    def read(self, starts: Iterable[int], size: int = 1) -> np.ndarray:
        """Returns `size` rows from each of `starts`."""
        row_bytes = self._width * self._dtype.size
        with _reading:
            parts = [os.pread(self._descriptor, size * row_bytes, start * row_bytes) for start in starts]
        return np.frombuffer(b"".join(parts), self._dtype.as_numpy_dtype).reshape(-1, self._width)


class DiskTable(compat.DeferredVariable):
    """A table that serves lookups from a file. Any other use loads it into memory for good.

    Attributes:
        initial: Its value before the first restore.
        file: Its restored value while it is not loaded.
    """

    initial: InitialValue
    file: RowFile | None = None

    def load_value(self) -> tf.Tensor:
        """See `compat.DeferredVariable.load_value`."""
        logging.warning(
            "Loading all of `%s` (%.0f MB) into the evaluator's memory. Only lookups in `evaluate`, `predict` and "
            "eager calls, without XLA, are served from disk. Results are not affected.",
            *(self.initial.path, self.shape.num_elements() * self.dtype.size / 1e6),
        )
        if self.file is None:
            return tf.convert_to_tensor(self.initial(), self.dtype)
        value, step = (
            tf.raw_ops.Empty(shape=self.shape, dtype=self.dtype),
            rows_per_chunk(self.shape, self.dtype),
        )
        for start in range(0, self.shape[0], step):
            rows = self.file.read([start], step)
            value = tf.raw_ops.InplaceUpdate(x=value, i=tf.range(start, start + len(rows)), v=rows)
        self.file = None
        return value

    def rows(self, row_ids: np.ndarray) -> np.ndarray:
        """Returns the rows of a vector of valid IDs. Negative ones count from the end."""
        unique, positions = np.unique(row_ids.astype(np.int64) % self.shape[0], return_inverse=True)
        if (file := self.file) is not None:
            return file.read(unique.tolist())[positions]
        with tf.device(self.device):
            found = None
            if not self.is_loaded:
                # The requested rows form shard 0, and the gaps between them shard 1.
                gaps = (np.diff(unique, prepend=-1) - 1).tolist()
                found = self.initial.shard(
                    RowLayout(2, [run for gap in gaps for run in ((1, gap), (0, 1))]), 0
                )
            return (self.sparse_read(unique) if found is None else found).numpy()[positions]


def on_disk(variable: object) -> DiskTable | None:
    """Returns the value of a variable if it is a table that is not loaded, else None."""
    value = compat.stored_variable(variable)
    return value if isinstance(value, DiskTable) and not value.is_loaded else None


def lookup_of(layer: keras.layers.Embedding) -> Callable[[Any], Any] | None:
    """Returns a replacement for a layer's lookup if this call can be served from disk, else None."""
    variable = compat.table_of(layer)
    if (read := reader_of(variable)) is None:
        return None
    return functools.partial(
        ids.look_up, lambda some: tf.cast(read(ids.checked(variable, some)), layer.compute_dtype)
    )


def reader_of(variable: keras.Variable) -> Callable[[tf.Tensor], tf.Tensor] | None:
    """Returns the function that reads rows of a table if this call can be served from disk, else None."""
    if (table := on_disk(variable)) is None or not compat.can_read_in_python(variable):
        return None

    def read(row_ids: tf.Tensor) -> tf.Tensor:
        rows = tf.numpy_function(table.rows, [tf.reshape(row_ids, [-1])], table.dtype)
        rows = tf.reshape(rows, tf.concat([tf.shape(row_ids), [table.shape[1]]], 0))
        return tf.ensure_shape(rows, row_ids.shape + table.shape[1:])

    return read


def expect_table(initial: InitialValue) -> None:
    """On an evaluator, has Keras create a large table, and later variables of its shape, as `DiskTable`s.

    Those variables are usually its optimizer slots. Any other is loaded when it is first used.
    """
    if _belongs_on_disk(initial):
        if not _table_shapes:
            compat.initialize_variables_within(_creator_scope)
        _table_shapes.add(initial.shape)


def _belongs_on_disk(initial: InitialValue) -> bool:
    strategy = tf.distribute.get_strategy()
    if not tf.distribute.has_strategy():
        uses_one_cpu = not tf.config.get_visible_devices("GPU")
    else:
        extended = strategy.extended
        uses_one_cpu = (
            isinstance(extended, compat.OneDeviceExtended) and "CPU" in extended.parameter_devices[0]
        )
    return bool(uses_one_cpu and initial.is_large and initial.dtype.is_floating and evaluator_name(strategy))


def _creator_scope(
    initializer: Callable[..., Any], shape: tuple[int, ...], dtype: str, path: str
) -> contextlib.AbstractContextManager[None]:
    initial = InitialValue(initializer, shape, dtype, path)

    def create(next_creator: Callable[..., tf.Variable], **arguments: Any) -> DiskTable:
        strategy = tf.distribute.get_strategy() if tf.distribute.has_strategy() else None
        arguments.update(initial_value=None, shape=shape, dtype=initial.dtype, distribute_strategy=strategy)
        with tf.device("/device:CPU:0"):
            table = DiskTable.unallocated(**arguments)
        table.initial = initial
        return table

    applies = tuple(shape) in _table_shapes and _belongs_on_disk(initial)
    return tf.variable_creator_scope(create) if applies else contextlib.nullcontext()
