"""Applies gradients where the program calls the optimizer, and not at the end of a Keras step."""

from __future__ import annotations

import dataclasses

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.step import packing, replica_state, weighting
from tfdist_ext._src.step.capture import Application, Gradient
from tfdist_ext._src.step.keras import replica_collectives
from tfdist_ext._src.step.keras.optimizers import build_if_needed
from tfdist_ext._src.synchronous import custom_loops
from tfdist_ext._src.synchronous.gradients import update
from tfdist_ext._src.synchronous.gradients.path import GradientPath
from tfdist_ext._src.synchronous.steps import xla

_NO_GRADIENTS = "No gradients provided for any variable."


def weighted(replica: replica_state.ReplicaState, call: Application) -> Application:
    """Returns a call with the gradients that are summed over the replicas."""
    call.check_gradients(_NO_GRADIENTS)
    own = call.map(lambda variable, gradient: storage_of(variable).contribution(gradient)).gradients
    return dataclasses.replace(
        call, gradients=weighting.gradients_of_application(replica, own, call.variables)
    )


def apply_in_place(replica: replica_state.ReplicaState, call: Application) -> None:
    """Sums the `weighted` gradients of all replicas and applies the sum, from within a replica function.

    Raises:
        RuntimeError: Called inside `tf.cond` or a nested `tf.function` while several local replicas are traced.
    """
    own, count = list(call.gradients), len(call.gradients)
    if call.condition is not None:
        own.append(tf.cast(~call.condition, tf.float32))
    samples, position = custom_loops.weight_samples(replica, call), len(own)
    if samples is not None:
        own.append(samples.term)
    if replica.digest is not None:
        own.append(packing.counts_beside(own, replica, replica.digest))
    path, values = GradientPath(replica.strategy.extended, call.optimizer), list(map(replica.mask, own))
    graph = tf.compat.v1.get_default_graph()
    if all(value.graph is graph for value in values if tf.is_symbolic_tensor(value)):
        values = path.start(call.variables, values, only_parts=True)

    def merge(strategy: tf.distribute.Strategy, *distributed: Gradient) -> None:
        extended = strategy.extended
        is_single = len(extended.worker_devices) == 1
        per_replica = [[value] if is_single else list(value.values) for value in distributed]
        build_if_needed(call.optimizer, call.all_variables)
        with xla.outside_of_clusters():
            sums = path.finish(call.variables, per_replica, "gradients")
            checks = [] if samples is None else samples.check(sums[position][0])
            with tf.control_dependencies(_same_batch(replica, sums[-1][0]) + checks):
                extended.update_each_local_replica(
                    lambda local: update.apply_if(
                        None if call.condition is None else sums[count][local] == 0,
                        call,
                        [copies[local] for copies in sums[:count]],
                    )
                )

    try:
        replica_collectives.merge(merge, *values)
    except Exception as error:
        if not compat.lacks_merge_call(error):
            raise
        raise RuntimeError(
            "`optimizer.apply_gradients` was called inside tf.cond, tf.while_loop or a nested tf.function of a "
            "function that runs on several local replicas; replicas cannot synchronize there. Call it in the "
            "step function itself, or pass the tf.function to strategy.run."
        ) from error


def _same_batch(replica: replica_state.ReplicaState, counts: tf.Tensor) -> list[tf.Operation]:
    """Returns the assertions that the workers of a custom loop have divided the same global batch."""
    if replica.digest is None:
        return []
    with tf.device("/device:CPU:0"):  # Assertions read their conditions there.
        return packing.check_rows(counts, tf.reduce_sum(replica.rows), replica.digest)


def apply_everywhere(strategy: tf.distribute.Strategy, call: Application) -> None:
    """Applies the gradients of the whole batch, which all workers have, in cross-replica context."""
    call.check_gradients(_NO_GRADIENTS)
    build_if_needed(call.optimizer, call.all_variables)
    call = call.map(lambda _, g: tf.convert_to_tensor(g) if isinstance(g, (np.ndarray, list)) else g)
    own = call.map(lambda variable, gradient: storage_of(variable).as_summed(gradient)).gradients
    strategy.extended.update_each_local_replica(
        lambda _: update.apply(call.optimizer, own, call.variables, call.method)
    )
