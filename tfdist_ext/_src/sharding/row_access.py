"""Gives a sharded variable the indexing and scatter methods of `tf.Variable`, without reading all of it."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Self

import tensorflow as tf


class RowAccess:
    """Implements those methods with `gather_rows` and `scatter_rows`.

    As for a `tf.Variable`, only `[]` accepts negative indices, and an index out of range raises
    `tf.errors.InvalidArgumentError`. Nothing is assigned in that case.
    """

    name: str
    shape: tf.TensorShape
    dtype: tf.DType
    read_value: Callable[..., tf.Tensor]
    assign: Callable[..., Any]

    @property
    def reads_by_rows(self) -> bool:
        """Whether `gather_rows` can be called here. Otherwise rows are taken from `read_value`."""
        return True

    def gather_rows(self, ids: tf.Tensor) -> tf.Tensor:
        """Returns the rows for IDs of any shape, which it passes through `checked`."""
        raise NotImplementedError

    def scatter_rows(self, scatter: Callable[..., object], ids: tf.Tensor, values: tf.Tensor) -> None:
        """Applies a `ResourceScatter` operation to the rows for a vector of IDs, which it passes through `checked`."""
        raise NotImplementedError

    def checked(self, ids: tf.Tensor) -> tf.Tensor:
        """Returns IDs after an assertion that they are in range."""
        flat = tf.reshape(ids, [-1])
        invalid = flat[(flat < 0) | (flat >= self.shape[0])]
        message = f"An index is out of range for `{self.name}` with {self.shape[0]} rows:"
        assertion = tf.raw_ops.Assert(condition=tf.size(invalid) == 0, data=[message, invalid])
        with tf.control_dependencies([assertion]):
            return tf.identity(ids)

    def sparse_read(self, indices: Any, name: str | None = None) -> tf.Tensor:
        """Returns the rows with the given IDs, in their order."""
        ids = _as_ids(indices)
        return self.gather_rows(ids) if self.reads_by_rows else tf.gather(self.read_value(), ids, name=name)

    def __getitem__(self, key: Any) -> tf.Tensor:
        first, *rest = key if isinstance(key, tuple) and key else (key,)
        ids = _selected(first, self.shape[0]) if self.reads_by_rows else None
        if ids is None:
            result = tf.identity(self.read_value()[key])
            result.assign = functools.partial(self.assign_elements, key)
            return result
        within = (slice(None) if isinstance(first, slice) else 0, *rest)
        # Like that of a `tf.Variable`, the result can assign to the elements that it has read.
        result = tf.identity(self.gather_rows(ids)[within])
        result.assign = functools.partial(self._assign_slice, ids, within)
        return result

    def assign_elements(self, key: Any, value: Any, name: str | None = None) -> Self:
        """Assigns to `self[key]` by reading and assigning the whole value."""
        return self.assign(_updated(self.read_value(), key, tf.convert_to_tensor(value, self.dtype)))

    def _assign_slice(
        self, ids: tf.Tensor, within: tuple[Any, ...], value: Any, name: str | None = None
    ) -> Self:
        shape, value = [tf.size(ids), *self.shape[1:]], tf.convert_to_tensor(value, self.dtype)
        if within[1:]:
            value = _updated(self.gather_rows(ids), within, value)
        return self.scatter_update(tf.IndexedSlices(tf.broadcast_to(value, shape), ids))

    def _scatter(
        self,
        scatter: Callable[..., object],
        sparse_delta: tf.IndexedSlices,
        use_locking: bool = False,
        name: str | None = None,
    ) -> Self:
        if not isinstance(sparse_delta, tf.IndexedSlices):
            raise TypeError(
                f"Argument `sparse_delta` must be a `tf.IndexedSlices`; received {sparse_delta!r}."
            )
        ids, values = _as_ids(sparse_delta.indices), tf.convert_to_tensor(sparse_delta.values, self.dtype)
        shape = [tf.size(ids), *self.shape[1:]]
        if values.shape.rank == 0:
            values = tf.fill(shape, values)
        else:
            values = tf.reshape(tf.ensure_shape(values, ids.shape + self.shape[1:]), shape)
        self.scatter_rows(scatter, tf.reshape(ids, [-1]), values)
        return self

    scatter_update = functools.partialmethod(_scatter, tf.raw_ops.ResourceScatterUpdate)
    scatter_add = functools.partialmethod(_scatter, tf.raw_ops.ResourceScatterAdd)
    scatter_sub = functools.partialmethod(_scatter, tf.raw_ops.ResourceScatterSub)
    scatter_mul = functools.partialmethod(_scatter, tf.raw_ops.ResourceScatterMul)
    scatter_div = functools.partialmethod(_scatter, tf.raw_ops.ResourceScatterDiv)
    scatter_min = functools.partialmethod(_scatter, tf.raw_ops.ResourceScatterMin)
    scatter_max = functools.partialmethod(_scatter, tf.raw_ops.ResourceScatterMax)

    def batch_scatter_update(self, sparse_delta: tf.IndexedSlices, *args: Any, **kwargs: Any) -> Self:
        """Like `scatter_update`, for a vector of IDs only."""
        _as_ids(sparse_delta.indices).shape.assert_has_rank(1)
        return self.scatter_update(sparse_delta, *args, **kwargs)

    def _scatter_nd(
        self, scatter: Callable[..., tf.Tensor], indices: Any, updates: Any, name: str | None = None
    ) -> Self:
        indices = _as_ids(indices)
        ids, positions = tf.unique(tf.reshape(indices[..., 0], [-1]), tf.int64)
        within = tf.concat([tf.reshape(positions, tf.shape(indices[..., :1])), indices[..., 1:]], -1)
        rows = scatter(self.sparse_read(ids), within, tf.convert_to_tensor(updates, self.dtype))
        return self.scatter_update(tf.IndexedSlices(rows, ids))

    scatter_nd_update = functools.partialmethod(_scatter_nd, tf.tensor_scatter_nd_update)
    scatter_nd_add = functools.partialmethod(_scatter_nd, tf.tensor_scatter_nd_add)
    scatter_nd_sub = functools.partialmethod(_scatter_nd, tf.tensor_scatter_nd_sub)


def _updated(tensor: tf.Tensor, key: Any, value: tf.Tensor) -> tf.Tensor:
    """Returns a copy of a tensor in which the elements `[key]` have a value."""
    shape = tf.shape(tensor, tf.int64)
    places = tf.reshape(tf.range(tf.reduce_prod(shape)), shape)[key]
    elements = tf.reshape(tf.broadcast_to(value, tf.shape(places)), [-1])
    flat = tf.tensor_scatter_nd_update(tf.reshape(tensor, [-1]), tf.reshape(places, [-1, 1]), elements)
    return tf.reshape(flat, shape)


def _as_ids(indices: Any) -> tf.Tensor:
    ids = tf.convert_to_tensor(indices, dtype_hint=tf.int64)
    if not ids.dtype.is_integer:
        raise TypeError(f"Indices must be integers; received {ids.dtype.name}.")
    return tf.cast(ids, tf.int64)


def _selected(index: Any, num_rows: int) -> tf.Tensor | None:
    """Returns the vector of IDs that an integer or a slice selects, or None for any other index."""
    if isinstance(index, slice):
        bounds = index.start, index.stop, index.step
        if any(map(tf.is_symbolic_tensor, bounds)):
            return tf.range(num_rows, dtype=tf.int64)[index]
        rows = range(num_rows)[index]
        return rows.start + rows.step * tf.range(len(rows), dtype=tf.int64)
    if index is None or index is Ellipsis:
        return None
    index = tf.convert_to_tensor(index)
    if index.shape.rank != 0 or not index.dtype.is_integer:
        return None
    index = tf.cast(index, tf.int64)
    return tf.where((-num_rows <= index) & (index < 0), index + num_rows, index)[None]
