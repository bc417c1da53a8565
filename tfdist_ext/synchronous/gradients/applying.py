"""How are gradients applied on all replicas, other than at the end of a Keras step?"""

from __future__ import annotations

import numpy as np
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.keras_seams import recorder, replica_collectives, replica_state
from tfdist_ext.keras_seams.missing_gradients import warn_once
from tfdist_ext.keras_seams.optimizers import build_if_needed
from tfdist_ext.sharding.variable import own_gradient
from tfdist_ext.synchronous.gradients.path import GradientPath
from tfdist_ext.synchronous.gradients.update import apply, own_part


def apply_in_place(replica, optimizer, gradients, variables, method: str = "apply") -> None:
    """Sums the gradients of all replicas and applies the sum, from within a replica function.

    Args:
        replica: ReplicaState of the replica.
        optimizer: Keras optimizer.
        gradients: Gradients of this replica; None where there is none.
        variables: Their variables, or None for the optimizer's own.
        method: The method of the optimizer that was called.

    Raises:
        RuntimeError: Called inside `tf.cond` or a nested `tf.function` while several local replicas are traced.
    """
    variables = list(compat.variables_of(optimizer) if variables is None else variables)
    recorder.check_not_assigned(variables)
    pairs = [(g, v) for g, v in zip(gradients, variables, strict=True) if g is not None]
    if not pairs:
        raise ValueError("No gradients provided for any variable.")
    warn_once(optimizer, [v for g, v in zip(gradients, variables, strict=True) if g is None])
    given, variables = variables, [variable for _, variable in pairs]
    gradients = [own_gradient(variable, gradient) for gradient, variable in pairs]
    own = [replica.mask(g) for g in replica_state.gradients_of_application(replica, gradients)]

    def merge(strategy, *distributed):
        extended = strategy.extended
        num_local = len(extended.worker_devices)
        per_replica = [[value] if num_local == 1 else list(value.values) for value in distributed]
        build_if_needed(optimizer, given)
        summed = GradientPath(extended, optimizer).finish(variables, per_replica, "gradients")
        extended.update_each_local_replica(
            lambda local: apply(optimizer, [values[local] for values in summed], variables, method)
        )

    with _naming_the_mistake():
        replica_collectives.merge(merge, *own)


def apply_everywhere(strategy, optimizer, gradients, variables, method: str = "apply") -> None:
    """Applies gradients to every replica, from outside of replicas: they are those of the whole batch.

    Runs on: every worker, in cross-replica context; nothing is summed.

    Args:
        strategy: The strategy.
        optimizer: Keras optimizer.
        gradients: Gradients, the same on every worker; None where there is none.
        variables: Their variables, or None for the optimizer's own.
        method: The method of the optimizer that was called.
    """
    variables = list(compat.variables_of(optimizer) if variables is None else variables)
    gradients = list(gradients)
    with_gradients = [v for g, v in zip(gradients, variables, strict=True) if g is not None]
    if not with_gradients:
        raise ValueError("No gradients provided for any variable.")
    warn_once(optimizer, [v for g, v in zip(gradients, variables, strict=True) if g is None])
    build_if_needed(optimizer, variables)
    given = [
        tf.convert_to_tensor(g) if isinstance(g, (np.ndarray, list)) else g
        for g in gradients
        if g is not None
    ]
    given = list(map(own_part, with_gradients, given))
    strategy.extended.update_each_local_replica(lambda local: apply(optimizer, given, with_gradients, method))


class _naming_the_mistake:  # noqa: N801 - reads as a statement
    def __enter__(self):
        return self

    def __exit__(self, kind, error, traceback):
        if compat.lacks_merge_call(error):
            raise RuntimeError(
                "`optimizer.apply_gradients` was called inside tf.cond, tf.while_loop or a nested tf.function of a "
                "function that runs on several local replicas; replicas cannot meet there. Call it in the step "
                "function itself, or pass the tf.function to strategy.run."
            ) from error
        return False
