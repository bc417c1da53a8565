"""Adapts stored slices to a variable with another dtype or number of rows, one slice at a time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
import tensorflow as tf

from tfdist_ext.checkpoint.format.bundle_index import StoredSlice
from tfdist_ext.sharding.disk_table import DiskTable
from tfdist_ext.sharding.variable import rows_per_chunk


class _ConvertedSlice(StoredSlice):
    target: tf.DType

    def read(self, device: str = "/device:CPU:0") -> tf.Tensor:
        value = super().read(device)
        with tf.device(device):
            return tf.cast(value[: self.stop - self.start] if value.shape.rank else value, self.target)


def converted(slices: Sequence[StoredSlice], dtype: str, shape: tuple[int, ...]) -> list[StoredSlice]:
    """Returns slices that are read in `dtype`, without the rows beyond `shape`."""
    num_rows = shape[0] if shape else 1
    found: list[StoredSlice] = []
    for stored in slices:
        if stored.start < num_rows:
            part = _ConvertedSlice(
                stored.prefix,
                stored.key,
                stored.dtype,
                stored.start,
                min(stored.stop, num_rows),
                stored.changes,
            )
            part.target = tf.as_dtype(dtype)
            found.append(part)
    return found


def remaining_rows(table: DiskTable, start: int) -> Iterator[tf.Tensor]:
    """Yields the current rows of a table from `start` on, in chunks."""
    step = rows_per_chunk(table.shape, table.dtype)
    for first in range(start, table.shape[0], step):
        yield tf.constant(table.rows(np.arange(first, min(first + step, table.shape[0]))))
