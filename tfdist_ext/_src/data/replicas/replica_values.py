"""How does a batch carry the number of rows of every sub-batch?

Keras hands a batch through `tf.function`, `Optional` and `tree.map_structure` before a strategy sees it
again. A `PerReplicaBatch` is a `PerReplica` value (so that all of that works) with two tensors more: the rows of all
sub-batches of the global batch, and a digest of it where every worker has seen all of it.
"""

from __future__ import annotations

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.inputs import batches

# In place of the digest, where each replica reads its own batches.
READ_APART = -1


class PerReplicaBatch(compat.PerReplica):
    """One component of a batch: a value for each local replica, and the rows of every replica.

    Attributes:
        rows: int64 tensor `[num_replicas]`.
        digest: Scalar int64 tensor, the same on all workers that cut the same rows; else 0 or `READ_APART`.
    """

    def __init__(self, values, rows, digest=None):
        super().__init__(values)
        self.rows = rows
        self.digest = tf.zeros([], tf.int64) if digest is None else digest

    @property
    def _type_spec(self):
        return PerReplicaBatchSpec(
            tuple(tf.type_spec_from_value(value) for value in self._values),
            tf.type_spec_from_value(self.rows),
        )


class PerReplicaBatchSpec(tf.TypeSpec):
    """Type of a `PerReplicaBatch`."""

    __slots__ = ["_value_specs", "_rows_spec"]

    value_type = property(lambda self: PerReplicaBatch)

    def __init__(self, value_specs, rows_spec):
        self._value_specs = tuple(value_specs)
        self._rows_spec = rows_spec

    @property
    def value_specs(self) -> tuple:
        """Specs of the local replicas' values."""
        return self._value_specs

    def _serialize(self):
        return (self._value_specs, self._rows_spec)

    @property
    def _component_specs(self):
        return (*self._value_specs, self._rows_spec, tf.TensorSpec([], tf.int64))

    def _to_components(self, value):
        return (*value.values, value.rows, value.digest)

    def _from_components(self, components):
        *values, rows, digest = components
        return PerReplicaBatch(values, rows, digest)


def digest_of(*structures) -> tf.Tensor:
    """Returns the digest that the first distributed batch in `structures` carries, or 0."""
    for leaf in tf.nest.flatten(structures):
        if isinstance(leaf, PerReplicaBatch):
            return tf.maximum(leaf.digest, 0)
    return tf.zeros([], tf.int64)


def is_read_apart(batch: object) -> tf.Tensor | None:
    """Returns whether the examples of the replicas may differ in shape, as a scalar; None if they cannot."""
    leaves = [leaf for leaf in tf.nest.flatten(batch) if isinstance(leaf, PerReplicaBatch)]
    if batches.has_fixed_examples([tf.type_spec_from_value(leaf.values[0]) for leaf in leaves]):
        return None
    return tf.equal(leaves[0].digest, READ_APART)


def rows_of(*structures) -> tf.Tensor | None:
    """Returns the rows of every replica that the first distributed batch in `structures` carries, or None."""
    for leaf in tf.nest.flatten(structures):
        if isinstance(leaf, PerReplicaBatch):
            return leaf.rows
    return None
