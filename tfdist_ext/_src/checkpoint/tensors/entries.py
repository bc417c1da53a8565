"""Describes the values of a snapshot, and splits large ones into slices of bounded size."""

from __future__ import annotations

import dataclasses
import math

import tensorflow as tf

from tfdist_ext._src.sharding.layout import Block, RowLayout
from tfdist_ext._src.sharding.variable import resized

SLICE_BYTES = 4 << 20
# Larger matrices are sliced even if they are not sharded, because a later job may restore them into shards.
MAX_WHOLE_BYTES = 64 << 20
# TensorFlow's reader is quadratic in the slices of a tensor, so those of very large tables are up to 8 times as large.
_NUM_SLICES, _MAX_GROWTH = 1024, 8
_ALIGNMENT = 64
# TensorFlow's reader cannot join the slices of some other dtypes, such as float16.
JOINABLE_DTYPES = (tf.bfloat16, tf.float32, tf.float64)


@dataclasses.dataclass(frozen=True)
class Entry:
    """A tensor of a snapshot, one shard of it, or one block of a shard.

    Attributes:
        key: Name in the bundle.
        slice_spec: The position in the whole, in TensorFlow's notation; "" for a whole tensor or shard.
        tensor: The value, on the task that owns it. A shard's variable may stand in while it is not updated.
        layout: The layout of the table if `tensor` is a shard.
        shard: The index of the shard.
        block: The rows of `tensor` that the entry stands for; None for all.
        axis: The axis that `layout` divides. Other than along axis 0, a shard is one block.
    """

    key: str
    slice_spec: str
    tensor: tf.Tensor | tf.Variable
    layout: RowLayout | None = None
    shard: int = 0
    block: Block | None = None
    axis: int = 0

    @property
    def whole_shape(self) -> tuple[int, ...]:
        """Shape of the tensor that this is, or is a part of."""
        if self.slice_spec:
            return tuple(int(size) for size in self.slice_spec.split()[:-1])
        shape = tuple(self.tensor.shape)
        return shape if self.layout is None else resized(shape, self.axis, self.layout.num_rows)

    @property
    def num_bytes(self) -> int:
        """Bytes of the value; strings count as nothing."""
        shape = self.tensor.shape if self.block is None else (self.block.size, *self.tensor.shape[1:])
        return math.prod(shape) * self.tensor.dtype.size

    def slices(self) -> list[Entry]:
        """Returns the entries to store for this one, without reading values. An empty shard has none."""
        layout, shape = self.layout, self.whole_shape
        if layout is None:
            if self.slice_spec or not is_large_matrix(self.tensor):
                return [self]
            layout = RowLayout.contiguous(shape[:1])
        if self.axis:
            return [
                Entry(self.key, _slice_spec(shape, self.axis, block), self.tensor)
                for block in layout.blocks_of(self.shard)
            ]
        rows = SLICE_BYTES // max(1, math.prod(shape[1:]) * self.tensor.dtype.size)
        rows = min(max(rows, shape[0] // _NUM_SLICES), rows * _MAX_GROWTH)
        return [
            Entry(self.key, _slice_spec(shape, 0, block), self.tensor, block=block)
            for block in layout.blocks_of(self.shard, max(1, rows // _ALIGNMENT) * _ALIGNMENT)
        ]

    def read(self) -> tf.Tensor:
        """Returns the value, on the task that owns it."""
        if self.block is None:
            return self.tensor
        start, stop = self.block.offset, self.block.offset + self.block.size
        if not isinstance(self.tensor, tf.Variable):
            return rows_of(self.tensor, start, stop)
        with tf.device(self.tensor.device):
            rows = self.tensor.sparse_read(tf.range(start, stop, dtype=tf.int64))
            tf.raw_ops.DisableCopyOnRead(resource=self.tensor.handle)
        return rows


def _slice_spec(shape: tuple[int, ...], axis: int, block: Block) -> str:
    extents = [f"0,{size}" for size in shape]
    extents[axis] = f"{block.start},{block.size}"
    return " ".join([*map(str, shape), ":".join(extents)])


def is_large_matrix(value: tf.Tensor | tf.Variable) -> bool:
    """Returns whether an unsharded value is stored in slices."""
    is_matrix = value.shape.rank == 2 and value.dtype in JOINABLE_DTYPES
    return is_matrix and (value.shape.num_elements() or 0) * value.dtype.size > MAX_WHOLE_BYTES


def rows_of(tensor: tf.Tensor, start: int, stop: int) -> tf.Tensor:
    """Returns consecutive rows on the tensor's device, without a copy if they start and end on 64-byte boundaries."""
    num_rows, *rest = tensor.shape
    if stop - start == num_rows:
        return tensor
    width = math.prod(rest)
    flat, begin, size, shape = (
        tf.constant(value, tf.int64)
        for value in ([-1], [start * width], [(stop - start) * width], [stop - start, *rest])
    )
    with tf.device(tensor.device):
        # A slice of a matrix is a copy unless every row is aligned.
        return tf.reshape(tf.slice(tf.reshape(tensor, flat), begin, size), shape)
