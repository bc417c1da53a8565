"""Adapts stored slices to a variable with another dtype or other rows, one slice at a time."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import tensorflow as tf

from tfdist_ext._src.checkpoint.format.bundle_index import StoredSlice
from tfdist_ext._src.checkpoint.tensors.entries import rows_of
from tfdist_ext._src.sharding.disk_table import DiskTable
from tfdist_ext._src.sharding.variable import rows_per_chunk


class _DerivedSlice(StoredSlice):
    compute: Callable[[str], tf.Tensor]

    def read(self, device: str = "/device:CPU:0") -> tf.Tensor:
        return self.compute(device)


def _derived(stored: StoredSlice, start: int, stop: int, compute: Callable[[str], tf.Tensor]) -> StoredSlice:
    part = _DerivedSlice(stored.prefix, stored.key, stored.dtype, start, stop, stored.changes)
    part.compute = compute
    return part


def mapped(slices: Sequence[StoredSlice], function: Callable[[tf.Tensor], tf.Tensor]) -> list[StoredSlice]:
    """Returns slices whose values pass through a function."""

    def read(stored: StoredSlice, device: str) -> tf.Tensor:
        return function(stored.read(device))

    return [_derived(one, one.start, one.stop, functools.partial(read, one)) for one in slices]


def shifted(slices: Sequence[StoredSlice], num_rows: int) -> list[StoredSlice]:
    """Returns slices with the same values, `num_rows` further on."""
    return [_derived(one, one.start + num_rows, one.stop + num_rows, one.read) for one in slices]


def window(slices: Sequence[StoredSlice], rows: range) -> list[StoredSlice]:
    """Returns the slices of some rows, which are numbered from 0."""
    found = []
    for stored in slices:
        start, stop = max(stored.start, rows.start), min(stored.stop, rows.stop)
        if start < stop:
            cut = functools.partial(rows_of, start=start - stored.start, stop=stop - stored.start)
            found.append(
                _derived(stored, start - rows.start, stop - rows.start, mapped([stored], cut)[0].read)
            )
    return found


def as_one_row(slices: Sequence[StoredSlice]) -> StoredSlice:
    """Returns a slice whose only row is a whole tensor."""
    return _derived(slices[0], 0, 1, lambda device: tf.concat([one.read(device) for one in slices], 0)[None])


def cached(slices: Sequence[StoredSlice]) -> list[StoredSlice]:
    """Returns slices of which each device keeps the one that it has read last."""
    latest: dict[str, tuple[StoredSlice, tf.Tensor]] = {}

    def read(stored: StoredSlice, device: str) -> tf.Tensor:
        if device not in latest or latest[device][0] is not stored:
            latest[device] = stored, stored.read(device)
        return latest[device][1]

    return [_derived(one, one.start, one.stop, functools.partial(read, one)) for one in slices]


def converted(slices: Sequence[StoredSlice], dtype: str, shape: tuple[int, ...]) -> list[StoredSlice]:
    """Returns slices that are read in `dtype`, without the rows beyond `shape`."""

    def cast(value: tf.Tensor) -> tf.Tensor:
        with tf.device(value.device):
            return tf.cast(value, dtype)

    return mapped(window(slices, range(shape[0])) if shape else slices, cast)


def all_rows(slices: Sequence[StoredSlice], table: DiskTable) -> Iterator[tf.Tensor]:
    """Yields the rows of a table in chunks: those of the slices, and its current ones elsewhere."""
    start, step = 0, rows_per_chunk(table.shape, table.dtype)
    for stored in (*sorted(slices, key=lambda one: one.start), None):
        stop = table.shape[0] if stored is None else stored.start
        for first in range(start, stop, step):
            yield tf.constant(table.rows(np.arange(first, min(first + step, stop))))
        if stored is not None:
            yield stored.read()
            start = stored.stop
