"""How does the batch of a step reach the replicas?"""

from __future__ import annotations

from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data.replicas import replica_values
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.inputs.shares import Shares


class ReplicaBatches(NamedTuple):
    """A global batch, divided over the replicas.

    Attributes:
        data: The batch, as distributed values.
        rows: int64 vector, the rows of each replica.
        may_be_empty: Whether a local replica may have no rows.
        size: The size of the global batch, if one device would see it as static.
    """

    data: Any
    rows: tf.Tensor
    may_be_empty: bool
    size: int | None = None

    @property
    def specs(self) -> Any:
        """The specs of one replica's part, with an unknown number of rows."""
        return tf.nest.map_structure(spec_of_rows, self.data)


def as_replica_batches(strategy: tf.distribute.Strategy, data: Any) -> ReplicaBatches:
    """Divides what a step received, unless that has been done."""
    rows = replica_values.rows_of(data)
    extended = strategy.extended
    if rows is not None:
        fixed = [batches.static_num_rows(spec) for spec in _first_component_specs(data)]
        may_be_empty = any(not count for count in fixed)
        if tf.executing_eagerly():
            return ReplicaBatches(data, rows, may_be_empty)
        # Workers that read their own input are assumed to have equal batches.
        is_even = not may_be_empty and extended.pacing.base.is_even
        size = sum(filter(None, fixed)) * extended.num_workers if is_even else None
        return ReplicaBatches(data, rows, may_be_empty, extended.static_batch_size or size)
    if any(isinstance(leaf, compat.DistributedValues) for leaf in tf.nest.flatten(data)):
        num_replicas = strategy.num_replicas_in_sync
        return ReplicaBatches(data, tf.ones([num_replicas], tf.int64), False)
    # A batch given whole (train_on_batch, a Python generator): every worker has all of it, and takes its rows.
    data = keras.tree.map_structure(as_tensor, data)
    known = batches.static_num_rows(tf.nest.map_structure(tf.type_spec_from_value, _without_none(data)))
    size = None if tf.executing_eagerly() else known
    shares = extended.shares_of_single_batch()
    own, rows = batches.split_over_replicas(_without_none(data), extended.local_replica_ids, shares, known)
    parts = [_with_none(data, part) for part in own]
    # Every worker was given the whole batch: was it the same?
    digest = batches.digest(_without_none(data)) if extended.num_workers > 1 else None
    data = keras.tree.map_structure(
        lambda *values: None if values[0] is None else replica_values.PerReplicaBatch(values, rows, digest),
        *parts,
    )
    return ReplicaBatches(data, rows, known is None or not all(shares.rows(known)), size)


def spec_of_rows(value):
    """Returns the spec of a component of a batch, with its rows unknown; None for weights that were not given."""
    if value is None:
        return None
    spec = value.value_specs[0] if isinstance(value, replica_values.PerReplicaBatchSpec) else None
    spec = spec or tf.type_spec_from_value(
        value.values[0] if isinstance(value, compat.DistributedValues) else value
    )
    return batches.with_unknown_rows(spec)


def with_static_rows(
    strategy: tf.distribute.Strategy, batch: ReplicaBatches, shares: Shares
) -> ReplicaBatches:
    """Restores the static sizes of the local parts, which input of unknown length loses."""
    rows = shares.rows(batch.size or 0)
    if not all(rows):
        return batch

    def restored(value: Any) -> Any:
        if value is None or not isinstance(value.values[0], tf.Tensor):
            return value
        parts = [
            tf.ensure_shape(part, [rows[index], *part.shape[1:]])
            for part, index in zip(value.values, strategy.extended.local_replica_ids, strict=True)
        ]
        return replica_values.PerReplicaBatch(parts, value.rows, value.digest)

    return ReplicaBatches(tf.nest.map_structure(restored, batch.data), batch.rows, False, batch.size)


def counted_on_the_first(strategy: tf.distribute.Strategy, batch: ReplicaBatches) -> ReplicaBatches:
    """Returns a batch of `on_all_replicas` with row counts under which only one replica contributes."""
    first = strategy.extended.replica_for_whole_batch(batch.rows)
    rows = tf.reduce_sum(batch.rows) * tf.one_hot(
        first, strategy.num_replicas_in_sync, dtype=batch.rows.dtype
    )
    return ReplicaBatches(batch.data, rows, True, batch.size)


def on_all_replicas(
    strategy: tf.distribute.Strategy, batch: ReplicaBatches, needs_static_shapes: bool
) -> ReplicaBatches:
    """Gives every replica the global batch."""
    extended, data, rows = strategy.extended, batch.data, batch.rows
    before = tf.cumsum(rows, exclusive=True)
    total = tf.reduce_sum(rows)

    def gather_sparse(parts: list[tf.SparseTensor]) -> tf.SparseTensor:
        first_axis = tf.one_hot(0, parts[0].shape.rank, dtype=tf.int64)
        shifted = [
            p.indices + first_axis * before[i] for p, i in zip(parts, extended.local_replica_ids, strict=True)
        ]
        indices, values, shapes = extended.gather_replicas(
            [shifted, [part.values for part in parts], [part.dense_shape[None] for part in parts]]
        )
        whole = tf.SparseTensor(indices, values, tf.maximum(tf.reduce_max(shapes, 0), first_axis * total))
        whole.set_shape([None, *parts[0].shape[1:]])
        return whole

    def regroup(value: Any) -> Any:
        if value is None:
            return None
        parts = list(value.values) if isinstance(value, compat.DistributedValues) else [value]
        is_sparse = isinstance(parts[0], tf.SparseTensor)
        whole = gather_sparse(parts) if is_sparse else extended.gather_replicas([parts])[0]
        if isinstance(whole, tf.Tensor):
            whole = tf.ensure_shape(whole, [batch.size if needs_static_shapes else None, *parts[0].shape[1:]])
        return replica_values.PerReplicaBatch([whole] * len(parts), rows, replica_values.digest_of(data))

    return ReplicaBatches(tf.nest.map_structure(regroup, data), rows, batch.may_be_empty, batch.size)


def updates_tables(local_replica: int, cannot_skip: bool) -> bool:
    """Returns whether a replica runs a step that writes to lookup tables, which the replicas of a worker share."""
    if local_replica and cannot_skip:
        raise NotImplementedError(
            "The step changes a lookup table or an iterator, which the devices of a worker share, and all of them must "
            "run it (`run_eagerly=True`, or several applications of gradients). Use one device per worker."
        )
    return not local_replica


def as_tensor(leaf):
    """Returns a component of a batch as a tensor of any kind, or None."""
    if leaf is None or isinstance(leaf, (tf.Tensor, tf.RaggedTensor, tf.SparseTensor)):
        return leaf
    return tf.convert_to_tensor(leaf)


def _without_none(data):
    return [leaf for leaf in keras.tree.flatten(data) if leaf is not None]


def _with_none(structure, leaves):
    leaves = iter(leaves)
    return keras.tree.map_structure(lambda leaf: None if leaf is None else next(leaves), structure)


def _first_component_specs(data):
    for leaf in tf.nest.flatten(data):
        if isinstance(leaf, replica_values.PerReplicaBatch):
            return [tf.type_spec_from_value(value) for value in leaf.values]
    return []


def rows_or_zeros(has_rows, data):
    """Returns a replica's rows, or a row of zeros where it has none."""
    given = _without_none(data)
    if tf.executing_eagerly():
        rows = given if bool(has_rows) else batches.one_row_of_zeros(given)
    else:
        rows = listed(tf.cond(has_rows, lambda: given, lambda: _relaxed_zeros(given)))
    return _with_none(data, rows)


def _relaxed_zeros(data):
    """Returns a row of zeros that claims no more of its shape than holds for `data` too, whose rows may be known."""
    return tf.nest.map_structure(
        lambda zero, value: tf.compat.v1.placeholder_with_default(
            zero, value.shape.most_specific_compatible_shape(zero.shape)
        ),
        batches.one_row_of_zeros(data),
        data,
        expand_composites=True,
    )


def in_this_name_scope(function):
    """Returns the function without the name scope of the branch that calls it: summaries carry it in their tags."""
    scope = tf.get_current_name_scope()

    def named():
        with tf.name_scope(f"{scope}/"):
            return function()

    return named


def is_first_with_rows(rows, replica_id: int):
    """Returns whether a replica is the first that has rows, as a scalar bool tensor."""
    return tf.equal(first_with_rows(rows), tf.constant(replica_id, tf.int64))


def first_with_rows(rows: tf.Tensor) -> tf.Tensor:
    """Returns the first replica that has rows."""
    # ArgMax has no GPU kernel for integers.
    return tf.argmax(tf.cast(rows > 0, tf.float32), output_type=tf.int64)


def listed(tensors):
    """Returns a list: tf.cond unwraps a list of one; regroup() then wraps each tensor of it in a PerReplica."""
    return list(tensors) if isinstance(tensors, (list, tuple)) else [tensors]


def known_rows(data):
    """Returns the rows of a plain batch, or 0 where it has no batch dimension."""
    leaves = [leaf for leaf in tf.nest.flatten(data) if isinstance(leaf, tf.Tensor) and leaf.shape.rank]
    return batches.num_rows(leaves) if leaves else 0
