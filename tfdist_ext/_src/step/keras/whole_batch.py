"""How is a loss right that is no mean and no sum over the rows of a batch?

Dice, Tversky, in-batch negatives, a ratio of two sums: the parts' values do not make the value of the whole. Every
replica then gathers targets, predictions and weights of the whole batch, computes the loss on all of it, and lets the
gradient flow through its own rows, so that the sum of the gradients is that of one device whatever the function is.
"""

from __future__ import annotations

import dataclasses

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state, weighting
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.keras import replica_collectives


def on_all_rows(replica, name: str, function, structures, verdict: Verdict):
    """Returns a function's value on the rows of all replicas; its gradient reaches this replica's rows.

    Args:
        replica: ReplicaState of the replica.
        name: Name for messages.
        function: Takes structures like `structures`, returns a tensor.
        structures: Structures of dense tensors with the rows of the replica's batch.
        verdict: The verdict on the function.

    Returns:
        The value, the same on every replica.
    """
    logging.log_first_n(
        logging.INFO,
        "`%s` does not decompose over examples, so every replica gathers its arguments.",
        1,
        name,
    )
    leaves = [tf.convert_to_tensor(leaf) for leaf in keras.tree.flatten(structures)]
    masks = [compat.keras_mask(leaf) for leaf in keras.tree.flatten(structures)]
    gathered = _gathered(replica, [*leaves, *(mask for mask in masks if mask is not None)])
    if verdict.needs_static_shapes and replica.static_rows is not None:
        own, total = replica.static_rows
        for index, leaf in enumerate(leaves):
            rows = leaf.shape[0] * total // own if own and leaf.shape[0] else total
            gathered[index] = tf.ensure_shape(gathered[index], [rows, *leaf.shape[1:]])
    whole = gathered[: len(leaves)]
    gathered_masks = iter(gathered[len(leaves) :])
    for leaf, mask in zip(whole, masks, strict=True):
        if mask is not None:
            compat.set_keras_mask(leaf, next(gathered_masks))
    recording = dataclasses.replace(replica.recording, is_whole=True, reductions=[])
    outer = dataclasses.replace(replica, has_whole_batch=True, has_rows=None, recording=recording)
    with replica_state.entered(outer):
        return function(*keras.tree.pack_sequence_as(structures, whole))


def rows_of_this_replica(replica, values):
    """Returns this replica's rows of a tensor that has those of all replicas."""
    if replica.cores is not None:
        return replica.cores.own_rows(values)
    start = tf.reduce_sum(replica.rows[: replica.index])
    return values[start : start + replica.num_rows]


def loss_on_all_rows(replica, name: str, function, structures, verdict: Verdict):
    """Like `on_all_rows`, for a loss.

    Returns:
        The loss of the whole batch. The sum over replicas of its gradients, weighted as those of any loss of the
        replica are, is that of the whole batch.

    Raises:
        NotImplementedError: The loss is not reduced to a number.
    """
    value = on_all_rows(replica, name, function, structures, verdict)
    if len(value.shape):
        raise NotImplementedError(
            f"`{name}` returns a value per example that depends on other examples, and is not reduced. Give it "
            '`reduction="sum"` or `"sum_over_batch_size"`.'
        )
    # In a custom loop the losses of the replicas are summed.
    return value if replica.weighs_total else weighting.times(value, replica.share)


def _gathered(replica, tensors) -> list:
    """Returns the tensors of all rows, in one collective for each dtype; this replica's rows keep their gradient."""
    results: list = [None] * len(tensors)
    flat = [tf.cast(t, tf.int32) if t.dtype == tf.bool else t for t in tensors]
    for dtype in dict.fromkeys(tensor.dtype for tensor in flat):
        indices = [i for i, tensor in enumerate(flat) if tensor.dtype == dtype]
        rows = tf.shape(flat[indices[0]])[0]
        widths = [tf.reduce_prod(tf.shape(flat[i])[1:]) for i in indices]
        packed = tf.concat(
            [tf.reshape(flat[i], [rows, w]) for i, w in zip(indices, widths, strict=True)], axis=1
        )
        everything = replica_collectives.gather_constant_rows(replica, packed)
        parts = tf.split(everything, widths, axis=1, num=len(indices))
        for index, part in zip(indices, parts, strict=True):
            shape = tf.concat([tf.shape(part)[:1], tf.shape(flat[index])[1:]], axis=0)
            whole = tf.ensure_shape(tf.reshape(part, shape), [None, *flat[index].shape[1:]])
            results[index] = _with_own_rows(replica, whole, flat[index])
    return [tf.cast(r, t.dtype) for r, t in zip(results, tensors, strict=True)]


def _with_own_rows(replica: replica_state.ReplicaState, whole: tf.Tensor, own: tf.Tensor) -> tf.Tensor:
    """Returns the gathered rows with a gradient through this replica's.

    The loss is later weighted by the replica's share. That is right for variables inside the loss, which get the whole
    gradient on every replica, and is undone here for the replica's own rows.
    """
    if not own.dtype.is_floating:
        return whole
    share = tf.cast(replica.share, own.dtype)
    unweighted = tf.custom_gradient(lambda x: (tf.identity(x), lambda dx: tf.math.divide_no_nan(dx, share)))
    own = unweighted(replica_collectives.own_rows(replica, own))
    if replica.cores is not None:
        return replica.cores.placed(own, among=whole)
    start = tf.cumsum(replica.rows, exclusive=True)[replica.index]
    return tf.concat([whole[:start], own, whole[start + tf.shape(own, start.dtype)[0] :]], axis=0)
