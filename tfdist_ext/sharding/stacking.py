"""Runs one operation for many tables, on their tensors joined along the first axis.

Keras has a variable and a gradient for each table, so stages exchange lists of tensors. Joining the results of a split
returns what was split, and TensorFlow prunes the split. Consecutive stages therefore copy nothing.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Iterable, Sequence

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
        shapes = tf.reshape(tf.concat(tf.shape_n(list(tensors), tf.int64), 0), [len(tensors), -1])
        return cls(shapes[:, 0])

    @classmethod
    def of_owners(cls, owners: tf.Tensor, count: int) -> Parts:
        """Inverts `owners`."""
        ends = tf.searchsorted(owners, tf.range(count, dtype=owners.dtype), "right", tf.int64)
        return cls._ending_at(ends, count)

    @classmethod
    def _ending_at(cls, ends: tf.Tensor, count: int) -> Parts:
        return cls(tf.ensure_shape(ends - tf.pad(ends[:-1], [[1, 0]]), [count]))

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
        ends = tf.cumsum(self.lengths)
        return tf.searchsorted(ends, tf.range(ends[-1]) if positions is None else positions, "right")

    def among(self, positions: tf.Tensor) -> Parts:
        """Returns the parts of what is gathered at ascending int64 positions."""
        ends = tf.searchsorted(positions, tf.cumsum(self.lengths), "left", tf.int64)
        return self._ending_at(ends, self.count)


def _split_into(tensors: Sequence[tf.Tensor]) -> tf.Operation | None:
    """Returns the operation of `Parts.split` whose results the tensors are, or None."""
    if not tf.is_symbolic_tensor(tensors[0]) or (op := tensors[0].op).type != "SplitV":
        return None
    is_ours = op.name.rpartition("/")[2].startswith(_SPLIT)
    return op if is_ours and list(map(id, op.outputs)) == list(map(id, tensors)) else None
