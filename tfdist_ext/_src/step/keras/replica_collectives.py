"""What do collectives mean that a replica function calls, when replicas have unequal rows or none?

The forward pass counts each row once. The backward pass sums what the losses of all replicas say about a value: where
those are not weighted yet they are on their way through here, and this replica's own weight, which its gradients get
later, is taken out.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.step import replica_state, weighting
from tfdist_ext._src.step.analysis import annotate, dataflow
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.keras.hooks import hooks_of
from tfdist_ext._src.step.plan import Communicates


class _Ours(threading.local):
    """Whether TensorFlow's own collectives call `merge_call` right now."""

    depth = 0


_ours = _Ours()


def _in_step(replica) -> bool:
    """True where a Keras step of several replicas runs, whose replicas may have no rows."""
    if replica is None:
        return False
    return replica.weighs_total and replica.share is not None and replica.num_replicas > 1


def _calling(original, *args):
    _ours.depth += 1
    try:
        with replica_state.giving_way():
            result = original(*args)
    finally:
        _ours.depth -= 1
    if (replica := replica_state.current_replica()) is not None and (flow := replica.recording.flow):
        is_sum = any(isinstance(one, (str, tf.distribute.ReduceOp)) and not _is_mean(one) for one in args)
        kind = dataflow.SUM_OVER_REPLICAS if is_sum else dataflow.COLLECTIVE
        flow.note_collective(tf.nest.flatten(result, expand_composites=True), kind, args)
    return result


def _one_by_one(context, call, value):
    """Returns `call` of each value under our strategies, of all at once under others.

    TensorFlow passes all values of one call through one `IdentityN`. Its graph optimizer takes that for an order
    between an update and the reads of other variables, drops the edges that say so, and then splits the `IdentityN`:
    a backward pass may then see a variable that was just updated.
    """
    if hooks_of(context.strategy) is None:
        return call(value)
    # Without the copy, `merge_call` would count an object that several replicas pass only once.
    return tf.nest.map_structure(lambda one: call(tf.identity(one)), value)


def _check_not_in_trial(replica: replica_state.ReplicaState | None) -> None:
    if replica is not None and replica.is_trial:
        raise NotImplementedError("A collective of the replica context needs the actual replicas.")


def _all_reduce(original):
    def all_reduce(self, reduce_op, value, options=None):
        def reduce(values, by=reduce_op):
            if replica is not None and replica.cores is not None:
                return tf.nest.pack_sequence_as(values, replica.cores.sums(tf.nest.flatten(values)))
            return _one_by_one(self, lambda one: _calling(original, self, by, one, options), values)

        replica = replica_state.current_replica()
        if trace := trace_lib.current():
            return tf.nest.map_structure(lambda x: annotate.collective(trace, "all_reduce", x), value)
        if replica is None:
            return reduce(value)
        _check_not_in_trial(replica)
        if replica.has_whole_batch:
            return tf.nest.map_structure(tf.identity, value)
        if replica.pulled is not None:
            parts = list(map(tf.identity, tf.nest.flatten(value)))
            return tf.nest.pack_sequence_as(value, sums(replica, parts, power=int(_is_mean(reduce_op))))
        if replica.has_rows is not None:
            value = tf.nest.map_structure(replica.mask, value)
        if not _in_step(replica):
            return reduce(value)
        if _is_mean(reduce_op):
            # The mean over rows: what replicas that have the same rows would give, and one device.
            value = tf.nest.map_structure(lambda x: weighting.times(x, replica.share), value)
        value = tf.nest.map_structure(lambda x: _with_gradient(x, lambda dx: _over_share(dx, replica)), value)
        return tf.nest.map_structure(
            lambda y: _with_gradient(y, lambda dy: weighting.weighted_by_share(replica, dy)),
            reduce(value, tf.distribute.ReduceOp.SUM if _is_mean(reduce_op) else reduce_op),
        )

    return all_reduce


def _is_mean(reduce_op) -> bool:
    return reduce_op == tf.distribute.ReduceOp.MEAN or str(reduce_op).upper() == "MEAN"


def _all_gather(original):
    def all_gather(self, value, axis, options=None):
        replica = replica_state.current_replica()
        if trace := trace_lib.current():
            longer = tf.nest.map_structure(
                lambda x: annotate.with_unknown_length(tf.identity(x), axis), value
            )
            return tf.nest.map_structure(lambda x: annotate.collective(trace, "all_gather", x), longer)
        _check_not_in_trial(replica)
        if replica is not None and replica.has_whole_batch:
            return tf.nest.map_structure(tf.identity, value)
        if not _in_step(replica) and (replica is None or replica.pulled is None):
            return _one_by_one(self, lambda one: _calling(original, self, one, axis, options), value)
        return tf.nest.map_structure(lambda tensor: gathered(replica, tf.identity(tensor), axis), value)

    return all_gather


def _forbids_merge_call(replica: replica_state.ReplicaState) -> bool:
    if not _in_step(replica) or replica.pulled is not None:
        return False
    return replica.capture.trains or replica.guarded or replica.has_rows is not None or bool(replica.cores)


def _merge_call(original):
    def merge_call(self, merge_fn, args=(), kwargs=None):
        replica = replica_state.current_replica()
        if not _ours.depth and replica is not None and _forbids_merge_call(replica):
            # The analysis has all replicas write the same value, so there is nothing to aggregate.
            if (trace_lib.current() or replica.verdict.writes_variables) and (
                write := compat.local_update(merge_fn)
            ):
                return write(*args, **(kwargs or {}))
            raise NotImplementedError(
                "`merge_call` was called in the step of a Keras model. This is unsupported: its result has no "
                "gradient, and replicas with empty batches would take part. Use `all_reduce` or `all_gather` of "
                "the replica context."
            )
        return original(self, merge_fn, args, kwargs)

    return merge_call


def merge(merge_fn, *args):
    """Calls `merge_fn(strategy, *per_replica_args)` once for all local replicas, for this package's own use."""
    return _calling(tf.distribute.get_replica_context().merge_call, merge_fn, args)


def gathered(replica, value, axis: int):
    """Concatenates the tensors of all replicas, replica by replica; exact in both passes.

    Args:
        replica: ReplicaState of the replica.
        value: Tensor of rank >= 1.
        axis: Dimension to concatenate along. A replica without rows brings nothing.

    Returns:
        The same tensor on every replica.
    """
    axis = axis % value.shape.rank if axis < 0 else axis
    order = [axis, *(i for i in range(value.shape.rank) if i != axis)]
    back = [order.index(i) for i in range(value.shape.rank)]
    rows = tf.transpose(value, order) if axis else value

    def start_of(own, _):
        return tf.reduce_sum(rows_of_all(replica, tf.shape(own)[:1])[: position_of(replica)])

    result = _gathered(replica, rows, start_of)
    return tf.transpose(result, back) if axis else result


def position_of(replica: replica_state.ReplicaState) -> int | tf.Tensor:
    """Returns a replica's position among those of the workers that are present; a tensor if these can change."""
    if replica.rows is None or savable(replica.strategy).elastic_job is None:
        return replica.index
    # The present replicas with examples precede those without, and the position of the latter has no effect.
    return tf.reduce_sum(tf.cast(replica.rows[: replica.index] > 0, tf.int32))


def gathered_batch(replica: replica_state.ReplicaState, value: tf.Tensor) -> tf.Tensor:
    """Like `gathered` along axis 0, with one message less, for a fixed number of rows per example."""

    def start_of(_: tf.Tensor, everything: tf.Tensor) -> tf.Tensor:
        before = tf.cumsum(replica.rows, exclusive=True)[replica.index]
        return tf.cast(tf.shape(everything, tf.int64)[0] * before // tf.reduce_sum(replica.rows), tf.int32)

    return _gathered(replica, value, start_of)


def _gathered(
    replica: replica_state.ReplicaState,
    value: tf.Tensor,
    start_of: Callable[[tf.Tensor, tf.Tensor], tf.Tensor],
) -> tf.Tensor:
    if replica.num_replicas == 1:
        replica.recording.calls_collectives = True
        return value
    if replica.cores is not None:
        return sums(replica, [replica.cores.placed(value)])[0]
    own = own_rows(replica, value)
    if own.dtype == tf.bool:
        return tf.cast(rows_of_all(replica, tf.cast(own, tf.int32)), tf.bool)
    everything = rows_of_all(replica, own)
    if not (own.dtype.is_floating or own.dtype.is_complex):
        return everything
    start = start_of(own, everything)

    def gradient(upstream: tf.Tensor) -> tf.Tensor:
        upstream = tf.convert_to_tensor(upstream)
        if replica.round is None or replica.is_trial:
            (total,) = sums(replica, [weighting.weighted_by_share(replica, upstream)])
            part = total[start : start + tf.shape(own)[0]]
            return _over_share(part, replica) if replica.weighs_total else part
        # The workers of a round cannot communicate here, and need not if they all have the same gradient.
        replica.round.check_is_shared(upstream, replica.recording.weights)
        return tf.math.divide_no_nan(
            upstream[start : start + tf.shape(own)[0]], tf.cast(replica.share, own.dtype)
        )

    result = tf.custom_gradient(lambda _: (tf.identity(everything), gradient))(own)
    if replica.round is not None:
        replica.round.note_shared(result)
    return result


def own_rows(replica: replica_state.ReplicaState, value: tf.Tensor) -> tf.Tensor:
    """Returns a tensor without the placeholder rows that an empty replica computes on."""
    return value if replica.has_rows is None else value[: tf.where(replica.has_rows, tf.shape(value)[0], 0)]


def sums(replica: replica_state.ReplicaState, values: Sequence[tf.Tensor], power: int = 0) -> list[tf.Tensor]:
    """Sums values over all replicas, the dense ones in one differentiable collective per dtype.

    Args:
        replica: The replica.
        values: Tensors or `tf.IndexedSlices`.
        power: Each replica's values are weighted by its share of the batch to this power.
    """
    if power and replica.share is not None:
        size = tf.cast(tf.maximum(replica.num_rows, 1), replica.wide_dtype)
        total_size = tf.cast(tf.reduce_sum(replica.rows), replica.wide_dtype)
        if replica.round is None:
            return sums(replica, [weighting.times(value, (size / total_size) ** power) for value in values])
        # A push learns the size of the global batch only from the exchange.
        replica.round.note_shared(total_size)
        totals = sums(replica, [weighting.times(value, size**power) for value in values])
        return [weighting.times(total, total_size**-power) for total in totals]
    results = list(values)
    dense: dict[tf.DType, list[int]] = {}
    for index, value in enumerate(values):
        if isinstance(value, tf.IndexedSlices):
            parts = (gathered(replica, part, 0) for part in (value.values, value.indices))
            results[index] = tf.IndexedSlices(*parts, value.dense_shape)
        else:
            dense.setdefault(value.dtype, []).append(index)
    for indices in dense.values():
        packed = tf.concat([tf.reshape(values[index], [-1]) for index in indices], axis=0)
        if replica.pulled is None and not replica.is_trial:
            total = tf.distribute.get_replica_context().all_reduce(tf.distribute.ReduceOp.SUM, packed)
        else:
            total = tf.reduce_sum(
                _gathered(replica, packed[None], lambda *_: tf.cast(replica.index, tf.int32)), 0
            )
        for index, part in zip(indices, tf.split(total, [tf.size(values[i]) for i in indices]), strict=True):
            results[index] = tf.reshape(part, tf.shape(values[index]))
    return results


def replica_id(original: property) -> property:
    """Returns the `replica_id_in_sync_group` under which an empty replica takes the place of the first one.

    Its placeholder example is missing from gathered tensors, so its own offset would be out of range.
    """

    def get(context: tf.distribute.ReplicaContext) -> tf.Tensor:
        index, replica = original.__get__(context), replica_state.current_replica()
        if replica is None or replica.has_rows is None or not replica.verdict.gathers_explicitly:
            return index
        if savable(replica.strategy).elastic_job is not None:
            index = tf.cast(position_of(replica), tf.convert_to_tensor(index).dtype)
        return tf.where(replica.has_rows, index, tf.zeros_like(index))

    return property(get)


def rows_of_all(replica, value):
    """Returns the rows of all replicas on every replica, without a gradient."""
    if replica.round is not None:
        return replica.round.rows_of_all(tf.stop_gradient(value))
    if replica.cores is not None:
        return tf.stop_gradient(replica.cores.sums([replica.cores.placed(value)])[0])
    if replica.guarded:
        raise Communicates

    def on_all(strategy, values):
        extended = strategy.extended
        per_replica = [values] if len(extended.worker_devices) == 1 else list(values.values)
        return extended.gather_replicas([per_replica])[0]

    return tf.ensure_shape(merge(on_all, tf.stop_gradient(value)), [None, *value.shape[1:]])


def gather_constant_rows(replica, value):
    """Returns the rows of all replicas, in the order of the global batch, without a gradient.

    Args:
        replica: ReplicaState of the replica.
        value: Tensor whose rows are those of the replica's batch.
    """
    return rows_of_all(replica, own_rows(replica, value))


def _with_gradient(value, change):
    if isinstance(value, tf.IndexedSlices):
        return value

    @tf.custom_gradient
    def unchanged(tensor):
        return tf.identity(tensor), change

    return unchanged(value)


def _over_share(gradient, replica):
    if weighting.is_weighted(replica, gradient):
        return gradient
    return tf.math.divide_no_nan(gradient, tf.cast(replica.share, gradient.dtype))


REPLACEMENTS = {"all_reduce": _all_reduce, "all_gather": _all_gather, "merge_call": _merge_call}
