"""Runs one operation for many tables, on their tensors joined along the first axis.

Keras has a variable and a gradient for each table, so stages exchange lists of tensors. Joining the results of a split
returns what was split, and TensorFlow prunes the split. Consecutive stages therefore copy nothing.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Hashable, Iterable, Sequence

import tensorflow as tf

_SPLIT = "parts_of_stack"


def grouped(keys: Iterable[Hashable]) -> list[list[int]]:
    """Returns the positions of equal keys, in the order of their first appearance."""
    groups: dict[Hashable, list[int]] = {}
    for position, key in enumerate(keys):
        groups.setdefault(key, []).append(position)
    return list(groups.values())


def joined(tensors: Sequence[tf.Tensor]) -> tf.Tensor:
    """Concatenates tensors along their first axis."""
    if len(tensors) == 1:
        return tensors[0]
    split = _split_into(tensors)
    return tf.concat(list(tensors), 0) if split is None else split.inputs[0]


def positions_of(mask: tf.Tensor) -> tf.Tensor:
    """Returns the positions at which a vector is true."""
    return tf.reshape(tf.where(mask), [-1])


def stable_order(values: tf.Tensor) -> tf.Tensor:
    """Returns the positions that sort a vector of non-negative integers. Equal ones keep their order."""
    return tf.math.top_k(-values, tf.size(values)).indices


@dataclasses.dataclass(frozen=True, eq=False)
class Parts:
    """A division of the first axis into consecutive parts.

    Attributes:
        lengths: An int64 vector with the length of each part. Its size is static.

    Example:
        >>> parts = Parts.of([tf.zeros([2]), tf.zeros([0]), tf.zeros([1])])
        >>> parts.owners().numpy().tolist()
        [0, 0, 2]
        >>> [part.numpy().tolist() for part in parts.split(tf.constant([5, 6, 7]))]
        [[5, 6], [], [7]]
    """

    lengths: tf.Tensor

    @classmethod
    def of(cls, tensors: Sequence[tf.Tensor]) -> Parts:
        """Returns the parts of `joined(tensors)`."""
        if (split := _split_into(tensors)) is not None:
            return cls(split.inputs[1])
        shapes = joined(tf.shape_n(list(tensors), tf.int64))
        are_vectors = all(tensor.shape.rank == 1 for tensor in tensors)
        return cls(shapes if are_vectors else tf.reshape(shapes, [len(tensors), -1])[:, 0])

    @classmethod
    def of_owners(cls, owners: tf.Tensor, count: int) -> Parts:
        """Inverts `owners`."""
        ends = _search(tf.raw_ops.UpperBound, owners, tf.constant(list(range(count)), owners.dtype), tf.int64)
        return cls._ending_at(ends, count)

    @classmethod
    def _ending_at(cls, ends: tf.Tensor, count: int) -> Parts:
        ends.set_shape([count])
        if count == 1:
            return cls(ends)
        return cls(ends - tf.pad(tf.slice(ends, [0], [count - 1]), [[1, 0]]))

    @property
    def count(self) -> int:
        """The number of parts."""
        return self.lengths.shape[0]

    def split(self, tensor: tf.Tensor) -> list[tf.Tensor]:
        """Returns the parts of a tensor."""
        if self.count == 1:
            return [tensor]
        return tf.raw_ops.SplitV(
            value=tensor, size_splits=self.lengths, axis=0, num_split=self.count, name=_SPLIT
        )

    def owners(self, positions: tf.Tensor | None = None) -> tf.Tensor:
        """Returns the int32 part of some int64 positions, or of all."""
        if positions is None:
            positions = tf.range(tf.raw_ops.Sum(input=self.lengths, axis=0))
        return _search(tf.raw_ops.UpperBound, self._ends, positions, tf.int32)

    def among(self, positions: tf.Tensor) -> Parts:
        """Returns the parts of what is gathered at ascending int64 positions."""
        return self._ending_at(_search(tf.raw_ops.LowerBound, positions, self._ends, tf.int64), self.count)

    @property
    def _ends(self) -> tf.Tensor:
        return self.lengths if self.count == 1 else tf.cumsum(self.lengths)


def _search(
    bound: Callable[..., tf.Tensor], ascending: tf.Tensor, values: tf.Tensor, dtype: tf.DType
) -> tf.Tensor:
    """Like `tf.searchsorted` for vectors, with a third of its operations."""
    first = tf.constant(0)
    rows = (tf.raw_ops.ExpandDims(input=vector, axis=first) for vector in (ascending, values))
    return tf.raw_ops.Squeeze(
        input=bound(sorted_inputs=next(rows), values=next(rows), out_type=dtype), axis=[0]
    )


def _split_into(tensors: Sequence[tf.Tensor]) -> tf.Operation | None:
    """Returns the operation of `Parts.split` whose results the tensors are, or None."""
    if not tf.is_symbolic_tensor(tensors[0]) or (op := tensors[0].op).type != "SplitV":
        return None
    is_ours = op.name.rpartition("/")[2].startswith(_SPLIT)
    return op if is_ours and list(map(id, op.outputs)) == list(map(id, tensors)) else None
