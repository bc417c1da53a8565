"""How is a batch of any tf.data structure measured, cut into rows, and made empty?"""

from __future__ import annotations

import types
from collections.abc import Iterable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.step.inputs.shares import Shares, divide

_OPS = types.SimpleNamespace(sum=tf.reduce_sum, sign=tf.sign, cumsum=tf.cumsum, clip=tf.clip_by_value)


def num_rows(structure) -> tf.Tensor:
    """Returns the rows of a batch as a scalar int64 tensor, read off its first component.

    Raises:
        ValueError: The batch has no component, or the first one has no batch dimension.
    """
    leaves = [leaf for leaf in tf.nest.flatten(structure) if leaf is not None]
    if not leaves:
        raise ValueError("A batch must hold at least one tensor; received an empty structure.")
    first = leaves[0]
    if isinstance(first, tf.RaggedTensor):
        return tf.cast(first.nrows(), tf.int64)
    if isinstance(first, tf.SparseTensor):
        return tf.cast(first.dense_shape[0], tf.int64)
    if first.shape.rank == 0:
        raise ValueError(
            "Each component of a batch must have a batch dimension; received a scalar. "
            "Call `dataset.batch(global_batch_size)` before you distribute the dataset."
        )
    return tf.shape(first, out_type=tf.int64)[0]


def static_num_rows(spec_structure) -> int | None:
    """Returns the rows of a batch when its spec fixes them and no component has another number, else None."""
    sizes = _static_sizes(spec_structure)
    return sizes[0] if sizes and not has_mixed_sizes(spec_structure) else None


def has_mixed_sizes(spec_structure: Any) -> bool:
    """Returns whether the specs show that the components of a batch have different batch sizes."""
    return len(set(_static_sizes(spec_structure)) - {None}) > 1


def _static_sizes(spec_structure: Any) -> list[int | None]:
    specs = tf.nest.flatten(spec_structure)
    return [spec.shape[0] for spec in specs if isinstance(spec, tf.TensorSpec) and spec.shape.rank]


def component_sizes(structure: Any) -> tf.Tensor:
    """Returns the batch size of each component as an int64 vector."""
    return tf.stack([num_rows(leaf) for leaf in tf.nest.flatten(structure) if leaf is not None])


def common_num_rows(structure: Any, remedy: str) -> tf.Tensor:
    """Returns the batch size, and fails at run time with `remedy` unless all components have it."""
    sizes = component_sizes(structure)
    check = tf.raw_ops.Assert(
        condition=tf.reduce_all(sizes == sizes[0]),
        data=[
            f"A component of a batch has a different number of examples than the first. {remedy} Sizes:",
            sizes,
        ],
    )
    with tf.control_dependencies([check]):
        return tf.identity(sizes[0])


def digest(structure) -> tf.Tensor:
    """Returns a number below 2**16 that is the same for the same rows in the same order, as a scalar int64 tensor.

    Sums of it over 256 replicas are exact in float32.
    """
    leaves = [leaf for leaf in tf.nest.flatten(structure, expand_composites=True) if leaf is not None]
    # Serializing numbers would take five times as long as hashing them.
    tensors = [
        x if x.dtype.is_numeric else tf.io.serialize_tensor(x)
        for x in map(tf.convert_to_tensor, leaves or [0])
    ]
    hashes = tf.concat([tf.fingerprint(tf.expand_dims(tensor, 0)) for tensor in tensors], 0)
    summary = tf.concat([tf.bitcast(hashes, tf.int64), *(tf.shape(one, tf.int64) for one in tensors)], 0)
    return tf.strings.to_hash_bucket_fast(tf.io.serialize_tensor(summary), 2**16)


def has_fixed_examples(specs: Any) -> bool:
    """Returns whether the dense components of a batch declare the shape of an example."""
    dense = [spec for spec in tf.nest.flatten(specs) if isinstance(spec, tf.TensorSpec)]
    return all(spec.shape[1:].is_fully_defined() for spec in dense)


def slice_rows(structure, start, size):
    """Returns rows `start` to `start + size` of every component.

    Args:
        structure: Batch of dense, ragged or sparse tensors.
        start: First row, int or scalar int64 tensor.
        size: Number of rows, int or scalar int64 tensor.

    Returns:
        A batch of the same structure.
    """

    def cut(value):
        if value is None:
            return None
        if isinstance(value, tf.SparseTensor):
            begin = tf.concat([[tf.cast(start, tf.int64)], tf.zeros_like(value.dense_shape[1:])], axis=0)
            extent = tf.concat([[tf.cast(size, tf.int64)], value.dense_shape[1:]], axis=0)
            return tf.sparse.slice(value, begin, extent)
        part = value[start : start + size]
        if isinstance(size, int) and isinstance(part, tf.Tensor):
            part = tf.ensure_shape(part, [size, *part.shape[1:]])
        return part

    return tf.nest.map_structure(cut, structure)


def rows_by_shares(size: tf.Tensor, shares: Shares | tf.Tensor) -> tf.Tensor:
    """Returns the number of examples of each replica. A tensor holds the weights of `Shares.of_replicas`."""
    return divide(size, _weights(shares), _OPS)


def _weights(shares: Shares | tf.Tensor) -> tf.Tensor:
    return tf.constant(shares.of_replicas) if isinstance(shares, Shares) else shares


def split_over_replicas(
    structure: Any, replica_ids: Iterable[int], shares: Shares | tf.Tensor, known_rows: int | None = None
) -> tuple[tuple[Any, ...], tf.Tensor]:
    """Cuts a global batch into the sub-batches of some replicas.

    If the components have different batch sizes, no split is known to preserve the result, so the first replica with a
    share receives the whole batch. Its row count is then that of the first component.

    Args:
        structure: The global batch.
        replica_ids: Replicas to cut out.
        shares: The division; see `rows_by_shares`.
        known_rows: Rows of the batch when they are fixed, else None.

    Returns:
        Pair of a tuple of sub-batches, one for each of `replica_ids`, and the int64 tensor `[num_replicas]` of the
        rows of every replica.
    """
    # With fewer rows some replica would be empty, and known to be: layers are then traced for an axis of no length.
    if known_rows is not None and isinstance(shares, Shares) and all(fixed := shares.rows(known_rows)):
        rows = common_num_rows(structure, "Give all components a static batch size, or none of them.")
        parts = [slice_rows(structure, sum(fixed[:index]), fixed[index]) for index in replica_ids]
        return tuple(parts), rows_by_shares(rows, shares)
    structure = tf.nest.map_structure(_with_rows_forgotten, structure)
    sizes, weights = component_sizes(structure), _weights(shares)
    is_uniform = tf.reduce_all(sizes == sizes[0])
    counts = rows_by_shares(sizes[0], weights)
    first = tf.sign(weights) * tf.cast(tf.cumsum(weights, exclusive=True) == 0, tf.int64)
    # A slice stops at the end of a shorter component.
    lengths = tf.where(is_uniform, counts, first * tf.reduce_max(sizes))
    starts = tf.cumsum(counts, exclusive=True) * tf.cast(is_uniform, tf.int64)
    parts = [slice_rows(structure, starts[index], lengths[index]) for index in replica_ids]
    return tuple(parts), tf.where(is_uniform, counts, first * sizes[0])


def digest_with_rows(digest: tf.Tensor, rows: tf.Tensor) -> tf.Tensor:
    """Returns a `digest` that also covers how the batch was divided."""
    ends = tf.cumsum(rows)
    return (digest + tf.reduce_sum(ends * ends)) % 2**16


def _with_rows_forgotten(value):
    if not isinstance(value, tf.Tensor) or not value.shape.rank or value.shape[0] is None:
        return value
    return tf.compat.v1.placeholder_with_default(value, [None, *value.shape[1:]])


def empty_batch(spec_structure):
    """Returns a batch of zero rows that matches the specs.

    Args:
        spec_structure: Structure of `tf.TensorSpec`, `tf.RaggedTensorSpec` or `tf.SparseTensorSpec`.

    Returns:
        Structure of tensors whose first dimension is 0 and whose unknown dimensions are 0.
    """
    return tf.nest.map_structure(lambda spec: _filled(spec, 0), spec_structure)


def one_row_of_zeros(structure):
    """Returns a batch of one row of zeros shaped like the rows of `structure`; ragged dimensions have one element."""

    def row(value):
        if isinstance(value, tf.SparseTensor):
            indices = tf.zeros([0, value.shape.rank], tf.int64)
            return tf.SparseTensor(
                indices, row(value.values)[:0], tf.concat([[1], value.dense_shape[1:]], axis=0)
            )
        if isinstance(value, tf.RaggedTensor):
            splits = [tf.constant([0, 1], value.row_splits.dtype)] * value.ragged_rank
            return tf.RaggedTensor.from_nested_row_splits(row(value.flat_values), splits)
        shape = tf.concat([[1], tf.shape(value)[1:]], axis=0)
        return tf.zeros(shape, value.dtype) if value.dtype != tf.string else tf.fill(shape, "")

    return tf.nest.map_structure(row, structure)


def _filled(spec, rows):
    if isinstance(spec, tf.RaggedTensorSpec):
        flat = tf.zeros(
            [0] + [d or 0 for d in (spec.flat_values_spec.shape if spec.flat_values_spec else [])[1:]]
            if spec.flat_values_spec
            else [0],
            spec.dtype,
        )
        splits = tf.zeros([1], spec.row_splits_dtype)
        return tf.RaggedTensor.from_nested_row_splits(flat, [splits] * spec.ragged_rank)
    shape = [rows] + [dimension or 0 for dimension in (spec.shape.as_list() if spec.shape.rank else [])[1:]]
    if isinstance(spec, tf.SparseTensorSpec):
        return tf.SparseTensor(tf.zeros([0, len(shape)], tf.int64), tf.zeros([0], spec.dtype), shape)
    return tf.fill(shape, "") if spec.dtype == tf.string else tf.zeros(shape, spec.dtype)


def with_unknown_rows(spec_structure):
    """Returns the specs with the batch dimension unknown, as batches of differing sizes need it."""

    def relax(spec):
        if isinstance(spec, tf.TensorSpec) and spec.shape.rank:
            return tf.TensorSpec([None, *spec.shape[1:]], spec.dtype, spec.name)
        if isinstance(spec, tf.RaggedTensorSpec) and spec.shape.rank:
            return tf.RaggedTensorSpec(
                [None, *spec.shape[1:]], spec.dtype, spec.ragged_rank, spec.row_splits_dtype
            )
        if isinstance(spec, tf.SparseTensorSpec) and spec.shape.rank:
            return tf.SparseTensorSpec([None, *spec.shape[1:]], spec.dtype)
        return spec

    return tf.nest.map_structure(relax, spec_structure)


def none_for_optional(leaf):
    """Returns None for an empty optional, Keras' way to put None into a dataset, and other leaves as they are."""
    return None if is_optional(leaf) else leaf


def is_optional(leaf) -> bool:
    """Returns whether a leaf of a batch stands for one that is missing."""
    return isinstance(leaf, tf.experimental.Optional)
