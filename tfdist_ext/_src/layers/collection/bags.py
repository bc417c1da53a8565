"""Joins the IDs of many features into one vector, with a number of operations that depends only on their kinds."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tfdist_ext._src.sharding.stacking import Parts, grouped, joined

ToIds = Callable[[tf.Tensor], tf.Tensor]


class Bags(NamedTuple):
    """The IDs of some features, in runs that belong to one feature each. A bag is one feature of one example.

    Attributes:
        ids: An int64 vector.
        weights: The weight of each ID, or None.
        features: The index of its feature.
        targets: The index of its bag. Those of an example are consecutive.
        runs: The feature of each run.
        lengths: The length of each run.
        batch_size: The number of examples.
    """

    ids: tf.Tensor
    weights: tf.Tensor | None
    features: tf.Tensor
    targets: tf.Tensor
    runs: np.ndarray
    lengths: tf.Tensor
    batch_size: tf.Tensor


def of_columns(ids: tf.Tensor, weights: tf.Tensor | None, runs: np.ndarray, num_features: int) -> Bags:
    """Returns the bags of a matrix `[runs, batch]`."""
    shape, column = tf.shape(ids), tf.constant(runs[:, None], tf.int32)
    targets = column + tf.range(shape[1]) * num_features
    if weights is not None:
        weights = _checked(weights, shape, tf.shape(weights), _MISMATCH)
    flat = (
        None if x is None else tf.reshape(x, [-1]) for x in (weights, tf.broadcast_to(column, shape), targets)
    )
    lengths = tf.fill([len(runs)], tf.cast(shape[1], tf.int64))
    return Bags(tf.reshape(ids, [-1]), next(flat), next(flat), next(flat), runs, lengths, shape[1])


def of_features(ids: Sequence[Any], weights: Sequence[Any], to_ids: ToIds, dtype: str) -> Bags:
    """Returns the bags of dense, ragged or sparse IDs, each with weights of the same structure or None."""
    ids, weights = zip(*map(_with_known_lengths, ids, weights), strict=True)
    parts = []
    for same in grouped(zip(map(_kind_of, ids), map(_kind_of, weights), strict=True)):
        own = [weights[i] for i in same if weights[i] is not None]
        parts.append(_of_one_kind([ids[i] for i in same], own, np.array(same), len(ids)))
    all_weights = None
    if any(part.weights is not None for part in parts):
        all_weights = joined(
            [
                tf.ones_like(p.targets, dtype) if p.weights is None else tf.cast(p.weights, dtype)
                for p in parts
            ]
        )
    targets, sizes = joined([part.targets for part in parts]), [part.batch_size for part in parts]
    return Bags(
        joined([to_ids(part.ids) for part in parts]),
        all_weights,
        joined([part.features for part in parts]),
        _checked(targets, sizes[0], tf.stack(sizes), _UNEQUAL) if parts[1:] else targets,
        np.concatenate([part.runs for part in parts]),
        joined([part.lengths for part in parts]),
        sizes[0],
    )


_MISMATCH = "`weights` must have one entry for each ID."
_UNEQUAL = "All features of an `EmbeddingCollection` must have the same number of examples."


def _with_known_lengths(*pair: Any) -> Sequence[Any]:
    if any(isinstance(one, tf.Tensor) and None in one.shape[1:] for one in pair):
        return [one if one is None else tf.RaggedTensor.from_tensor(one) for one in pair]
    return pair


def _kind_of(value: Any) -> Hashable:
    if isinstance(value, tf.RaggedTensor):
        return value.dtype, value.row_splits.dtype.name
    return None if value is None else (value.dtype, value.shape.rank, isinstance(value, tf.SparseTensor))


def _of_one_kind(ids: Sequence[Any], weights: Sequence[Any], features: np.ndarray, num_features: int) -> Bags:
    if isinstance(ids[0], tf.Tensor):
        runs = features.repeat([one.shape[1:].num_elements() for one in ids])
        return of_columns(_columns(ids), _columns(weights) if weights else None, runs, num_features)
    parts, examples, batch_size = _examples_of(ids)
    owners, own = tf.gather(tf.constant(features, tf.int32), parts.owners()), None
    if weights:
        other_parts, others, _ = _examples_of(weights)
        own = _checked(joined([one.values for one in weights]), parts.lengths, other_parts.lengths, _MISMATCH)
        own = _checked(own, examples, others, _MISMATCH)
    values = joined([one.values for one in ids])
    return Bags(values, own, owners, examples * num_features + owners, features, parts.lengths, batch_size)


def _columns(tensors: Sequence[tf.Tensor]) -> tf.Tensor:
    return tf.stack(tensors) if tensors[0].shape.rank == 1 else tf.transpose(tf.concat(tensors, 1))


def _examples_of(lists: Sequence[Any]) -> tuple[Parts, tf.Tensor, tf.Tensor]:
    """Returns the parts of the joined values of ragged or sparse tensors, each value's example, and the batch size."""
    parts = Parts.of([one.values for one in lists])
    if isinstance(lists[0], tf.SparseTensor):
        sizes = tf.cast(tf.stack([one.dense_shape for one in lists])[:, 0], tf.int32)
        examples = tf.cast(joined([one.indices for one in lists])[:, 0], tf.int32)
        return parts, _checked(examples, sizes[0], sizes, _UNEQUAL), sizes[0]
    splits = tf.cast(tf.stack([one.row_splits for one in lists]), tf.int64)
    lengths, size = tf.reshape(splits[:, 1:] - splits[:, :-1], [-1]), tf.shape(splits)[1] - 1
    return parts, tf.gather(tf.tile(tf.range(size), [len(lists)]), Parts(lengths).owners()), size


def _checked(value: tf.Tensor, first: tf.Tensor, second: tf.Tensor, message: str) -> tf.Tensor:
    """Returns a value after asserting that two tensors are equal."""
    is_equal = tf.reduce_all(tf.raw_ops.Equal(x=first, y=second, incompatible_shape_error=False))
    with tf.control_dependencies([tf.raw_ops.Assert(condition=is_equal, data=[message])]):
        return tf.identity(value)
