"""Encodes the rows of a table for an export, and decodes those that a request looks up."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.export.saved_tables import Chunk
from tfdist_ext._src.sharding.dynamic.frozen import FrozenTable
from tfdist_ext._src.sharding.dynamic.keys import ids_in_stack, ids_of, tables_in_stack
from tfdist_ext._src.sharding.dynamic.table import table_of
from tfdist_ext._src.sharding.members import members_of

TABLE_DTYPES = ("float32", "float16", "int8")
_MAX_CODE = 127


class ServedTable:
    """Stands for a table while a model is traced.

    Args:
        variable: The table.
        num_rows: The number of rows in the export.
        dtype: One of `TABLE_DTYPES`, or None for that of the table.

    Attributes:
        columns: Variables without values, by the names that `encoded` returns.
    """

    def __init__(self, variable: keras.Variable, num_rows: int, dtype: str | None):
        self._variable, self._dynamic = variable, table_of(variable)
        self._dtype = tf.as_dtype(dtype or variable.dtype)
        # TensorFlow's reader cannot join slices of float16.
        stored = tf.int16 if self._dtype == tf.float16 else self._dtype
        specs: dict[str, tuple[tuple[int, ...], tf.DType]] = {"rows": ((num_rows, variable.shape[1]), stored)}
        if self._dtype == tf.int8:
            specs["scales"] = (num_rows,), tf.float32
        if self._dynamic is not None:
            specs["keys"] = (num_rows,), tf.int64
        self.columns = {
            name: compat.UnallocatedVariable(shape=shape, dtype=kind, name=f"table_{name}", trainable=False)
            for name, (shape, kind) in specs.items()
        }

    def encoded(self, chunk: Chunk) -> dict[str, tf.Tensor]:
        """Returns the values of `columns` for some rows, or raises a `ValueError` if they cannot represent them."""
        rows = tf.cast(chunk.rows, self._variable.dtype)
        values = {} if chunk.keys is None else {"keys": tf.constant(chunk.keys)}
        if self._dtype == tf.int8:
            wide = tf.cast(rows, tf.float32)
            self._require_finite(chunk, wide)
            values["scales"] = tf.reduce_max(tf.abs(wide), 1) / _MAX_CODE
            stored = tf.cast(tf.round(tf.math.divide_no_nan(wide, values["scales"][:, None])), tf.int8)
        else:
            stored = tf.cast(rows, self._dtype)
            if self._dtype != rows.dtype:
                self._require_finite(chunk, stored)
        return {**values, "rows": tf.bitcast(stored, self.columns["rows"].dtype)}

    def _require_finite(self, chunk: Chunk, converted: tf.Tensor) -> None:
        is_finite = tf.math.is_finite(converted)
        if tf.reduce_all(is_finite):
            return
        row, column = np.argwhere(~is_finite.numpy())[0]
        value = float(chunk.rows[row, column])
        fix = (
            'Pass a `table_dtype` with a larger range, such as "int8" or None.'
            if np.isfinite(value)
            else "If training has diverged, export an earlier `step`. `table_dtype=None` keeps such values."
        )
        table, number = self.owner_of(chunk, row)
        raise ValueError(
            f"Table `{table}` cannot be exported as {self._dtype.name}: the row of ID {number} contains {value:g}. "
            + fix
        )

    def owner_of(self, chunk: Chunk, row: int) -> tuple[str, int]:
        """Returns the name of a row's table, and its ID."""
        if (members := members_of(self._variable)) is None:
            return self._variable.path, chunk.start + row if chunk.keys is None else ids_of(chunk.keys)[row]
        if chunk.keys is None:
            member = members.starts.searchsorted(chunk.start + row, "right") - 1
            number = chunk.start + row - members.starts[member]
        else:
            member, number = tables_in_stack(chunk.keys)[row], ids_in_stack(chunk.keys)[row]
        return f"{members.layer}/{members.names[int(member)]}", number

    def standing_in(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which the graph that is being traced reads `columns` in place of the table."""
        # `ResourceGather` would make every later read of a whole variable copy it.
        values = {name: column.read_value() for name, column in self.columns.items()}

        def decoded(select: Callable[[tf.Tensor], tf.Tensor]) -> tf.Tensor:
            rows = tf.bitcast(select(values["rows"]), self._dtype)
            if self._dtype == tf.int8:
                rows = tf.cast(rows, tf.float32) * select(values["scales"])[..., None]
            return tf.cast(rows, self._variable.dtype)

        def gather(ids: Any, name: str | None = None) -> tf.Tensor:
            return decoded(lambda column: tf.gather(column, ids))

        # `tf.gather` calls `sparse_read` if its argument has one. TensorFlow then prunes the unused whole table.
        whole = tf.identity(decoded(lambda column: column))
        whole.sparse_read = gather
        if self._dynamic is None:
            return compat.gathered_from(self._variable, whole)
        return compat.replaced(self._dynamic, frozen=FrozenTable(values["keys"], whole))
