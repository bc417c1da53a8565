"""Reduce-scatter and all-gather of many tensors with TensorFlow's collectives, which require equal parts.

A pack is a matrix with one row for each device. Where the rows differ too much for padding, as when one device updates
a large variable alone, the excess of the long ones is all-reduced or broadcast.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist_ext._src.collectives.device_sums import on_each
from tfdist_ext._src.sharding import packs
from tfdist_ext._src.sharding.partition import Partition
from tfdist_ext._src.sharding.variable import resized

# For each local device, a tensor for each partition.
ByDevice = Sequence[Sequence[tf.Tensor]]


def reduce_scatter(wholes: ByDevice, partitions: Sequence[Partition]) -> list[list[tf.Tensor]]:
    """Returns each local device's part of the sum of each tensor. Requires NCCL."""
    return _in_packs(_Pack.scatter, wholes, partitions)


def all_gather(parts: ByDevice, partitions: Sequence[Partition]) -> list[list[tf.Tensor]]:
    """Returns the whole tensors on each local device."""
    return _in_packs(_Pack.gather, parts, partitions)


def _in_packs(
    exchange: Callable[[_Pack, ByDevice], ByDevice], tensors: ByDevice, partitions: Sequence[Partition]
) -> list[list[tf.Tensor]]:
    shapes = [
        resized(t.shape, p.axis, p.layout.num_rows) for t, p in zip(tensors[0], partitions, strict=True)
    ]
    results = [list(own) for own in tensors]
    for dtype in dict.fromkeys(tensor.dtype for tensor in tensors[0]):
        same = [i for i, tensor in enumerate(tensors[0]) if tensor.dtype == dtype and all(shapes[i])]
        lengths = [_lengths(shapes[i], partitions[i]) for i in same]
        planned = packs.plan_packs(lengths, partitions[0].host.bytes_per_pack // dtype.size)
        for number, members in enumerate(planned):
            indices = [same[member] for member in members]
            pack = _Pack([shapes[i] for i in indices], [partitions[i] for i in indices])
            with pack.group.agreed(number > 0):
                received = exchange(pack, [[own[i] for i in indices] for own in tensors])
            for result, values in zip(results, received, strict=True):
                for index, value in zip(indices, values, strict=True):
                    result[index] = value
    return results


def _lengths(shape: Sequence[int], partition: Partition) -> list[int]:
    return [size * math.prod(resized(shape, partition.axis, 1)) for size in partition.layout.shard_sizes]


class _Pack:
    """Tensors of one dtype. A row holds a device's parts of the evenly divided tensors, then those of the others.

    The former take a number of operations that does not depend on the number of devices.
    """

    def __init__(self, shapes: Sequence[Sequence[int]], partitions: Sequence[Partition]):
        group = partitions[0].host.on_devices
        assert group is not None
        self.group, self._shapes, self._partitions = group, shapes, partitions
        self._each = functools.partial(on_each, group.devices)
        self._own_ranks = [partitions[0].on(local).rank for local in range(len(group.devices))]
        self._lengths = list(map(_lengths, shapes, partitions))
        self._ranks = range(len(self._lengths[0]))
        self._even = [i for i, lengths in enumerate(self._lengths) if len(set(lengths)) == 1]
        self._uneven = [i for i, lengths in enumerate(self._lengths) if len(set(lengths)) > 1]
        self._order = [*self._even, *self._uneven]
        self._even_length = sum(self._lengths[i][0] for i in self._even)
        self._totals = [sum(lengths[rank] for lengths in self._lengths) for rank in self._ranks]

    def scatter(self, wholes: ByDevice) -> ByDevice:
        """Returns each local device's parts of the sums."""
        width = max(self._even_length, packs.common_length(self._totals, excess_cost=2))
        rows, excess = zip(*self._each(functools.partial(self._rows_of, width), wholes), strict=True)
        own = self.group.scatter(rows) if width else [tf.zeros([0], rows[0].dtype)] * len(rows)
        extra = [max(0, total - width) for total in self._totals]
        sums = self.group.sum(excess) if any(extra) else excess

        def unpack(rank: int, row: tf.Tensor, summed: tf.Tensor) -> list[tf.Tensor]:
            if extra[rank]:
                row = _joined([row, summed[sum(extra[:rank]) : sum(extra[: rank + 1])]])
            parts = self._parts_in(row, rank, self._order)
            return [parts[index] for index in range(len(parts))]

        return self._each(unpack, self._own_ranks, own, sums)

    def gather(self, parts: ByDevice) -> ByDevice:
        """Returns the whole tensors on each local device."""
        width, dtype = (
            max(self._even_length, packs.common_length(self._totals, excess_cost=1)),
            parts[0][0].dtype,
        )
        # TensorFlow's collectives lack 8-bit integers, which float16 represents exactly.
        sent = tf.float16 if dtype in (tf.int8, tf.uint8) else dtype

        def pack(own: Sequence[tf.Tensor]) -> tuple[tf.Tensor, tf.Tensor]:
            row, excess = _fitted([tf.cast(own[index], sent) for index in self._order], width)
            return _joined(row), _joined(excess)

        rows, excess = zip(*self._each(pack, parts), strict=True)
        matrices = self.group.gather(rows) if width else [tf.zeros([len(self._ranks), 0], sent)] * len(rows)
        tails = {
            rank: self.group.broadcast(excess, rank, total - width)
            for rank, total in enumerate(self._totals)
            if total > width
        }

        def unpack(local: int, matrix: tf.Tensor) -> list[tf.Tensor]:
            wholes = self._wholes_in(matrix, {rank: copies[local] for rank, copies in tails.items()})
            return [tf.cast(wholes[index], dtype) for index in range(len(wholes))]

        return self._each(unpack, range(len(rows)), matrices)

    def _rows_of(self, width: int, wholes: Sequence[tf.Tensor]) -> tuple[tf.Tensor, tf.Tensor]:
        """Returns the matrix of a pack, and the excess of all rows as one vector."""
        blocks = [self._as_block(index, wholes[index]) for index in self._even]
        if not self._uneven:
            return _joined(blocks, 1), tf.zeros([0], wholes[0].dtype)
        divided = [
            tf.split(wholes[i], self._partitions[i].layout.shard_sizes, self._partitions[i].axis)
            for i in self._uneven
        ]
        rest = width - self._even_length
        rows, excess = zip(*(_fitted(parts, rest) for parts in zip(*divided, strict=True)), strict=True)
        blocks.append(tf.reshape(_joined(tf.nest.flatten(rows)), [len(rows), rest]))
        return _joined(blocks, 1), _joined(tf.nest.flatten(excess))

    def _wholes_in(self, matrix: tf.Tensor, tails: dict[int, tf.Tensor]) -> dict[int, tf.Tensor]:
        """Inverts `_rows_of`, given the excess of each rank that has any."""
        *blocks, rest = _divided(matrix, [self._lengths[index][0] for index in self._even], axis=1)
        wholes = {
            index: self._from_block(index, block) for index, block in zip(self._even, blocks, strict=True)
        }
        parts = [
            self._parts_in(_joined([row, tails[rank]]) if rank in tails else row, rank, self._uneven)
            for rank, row in enumerate(tf.unstack(rest) if self._uneven else ())
        ]
        return wholes | {
            i: _joined([own[i] for own in parts], self._partitions[i].axis) for i in self._uneven
        }

    def _parts_in(self, row: tf.Tensor, rank: int, indices: Sequence[int]) -> dict[int, tf.Tensor]:
        *pieces, _ = _divided(row, [self._lengths[index][rank] for index in indices])
        return {
            index: tf.reshape(piece, self._partitions[index].shape_of(self._shapes[index], rank))
            for index, piece in zip(indices, pieces, strict=True)
        }

    def _as_block(self, index: int, whole: tf.Tensor) -> tf.Tensor:
        """Returns an evenly divided tensor with the part of each rank in one row."""
        outer, size = math.prod(self._shapes[index][: self._partitions[index].axis]), len(self._ranks)
        if outer > 1:
            whole = tf.transpose(tf.reshape(whole, [outer, size, -1]), [1, 0, 2])
        return tf.reshape(whole, [size, -1])

    def _from_block(self, index: int, block: tf.Tensor) -> tf.Tensor:
        outer, size = math.prod(self._shapes[index][: self._partitions[index].axis]), len(self._ranks)
        if outer > 1:
            block = tf.transpose(tf.reshape(block, [size, outer, -1]), [1, 0, 2])
        return tf.reshape(block, self._shapes[index])


def _fitted(parts: Sequence[tf.Tensor], width: int) -> tuple[list[tf.Tensor], list[tf.Tensor]]:
    """Returns vectors with the first `width` elements of some tensors, padded with zeros, and vectors with the rest."""
    kept, excess = [], []
    for part in parts:
        vector, length = tf.reshape(part, [-1]), part.shape.num_elements()
        if length <= width:
            kept.append(vector)
        elif width:
            head, tail = _divided(vector, [width])
            kept.append(head)
            excess.append(tail)
        else:
            excess.append(vector)
        width = max(0, width - length)
    return [*kept, tf.zeros([width], parts[0].dtype)], excess or [tf.zeros([0], parts[0].dtype)]


def _joined(tensors: Sequence[tf.Tensor], axis: int = 0) -> tf.Tensor:
    """Like `tf.concat`, without a copy if only one tensor has elements."""
    return tf.concat([tensor for tensor in tensors if tensor.shape[axis]] or tensors[:1], axis)


def _divided(tensor: tf.Tensor, sizes: Sequence[int], axis: int = 0) -> list[tf.Tensor]:
    """Returns pieces of the given sizes and the remainder, without a copy if only one has elements."""
    sizes = [*sizes, tensor.shape[axis] - sum(sizes)]
    if max(sizes) < tensor.shape[axis]:
        return tf.split(tensor, sizes, axis)
    return [tensor if size else tf.zeros(resized(tensor.shape, axis, 0), tensor.dtype) for size in sizes]
