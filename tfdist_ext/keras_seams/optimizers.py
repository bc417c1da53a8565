"""How does the real optimizer take one step on gradients that are summed already?"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.keras_seams import fused_updates, replica_state
from tfdist_ext.keras_seams.hooks import hooks_outside_of_replicas, is_synchronous
from tfdist_ext.sharding import row_update, sparse_gradients


def apply(optimizer, gradients, variables, method: str = "apply") -> None:
    """Applies summed gradients to the replica whose components are being updated.

    Runs on: every worker, inside `update_each_local_replica`. Loss scaling, clipping, accumulation, weight decay
    and moving averages see the sum, as on one device.

    Args:
        optimizer: Keras optimizer, built.
        gradients: One gradient for each variable, dense or `tf.IndexedSlices`.
        variables: Keras variables.
        method: The method of the optimizer that the step called.
    """
    # One replica keeps the exact bits of plain Keras.
    is_distributed = _communicates(tf.distribute.get_strategy())
    with after(gradients), fused_updates.fusing(optimizer) if is_distributed else contextlib.nullcontext():
        with _by_rows(optimizer, gradients, variables) as gradients:
            apply_at_once(optimizer, gradients, variables, method)


@contextlib.contextmanager
def _by_rows(optimizer: keras.Optimizer, gradients: Sequence[Any], variables: Any) -> Iterator[Sequence[Any]]:
    """Has sparse gradients update only their rows under a synchronous strategy; yields the gradients to apply."""
    strategy = tf.distribute.get_strategy()
    if not is_synchronous(strategy) or compat.is_updating_by(optimizer):
        yield gradients
        return
    variables = compat.variables_of(optimizer) if variables is None else variables
    if strategy.num_replicas_in_sync == 1 and len(gradients) == len(variables):
        pairs = zip(gradients, variables, strict=True)
        gradients = [sparse_gradients.summed(g) if sparse_gradients.is_summed(v) else g for g, v in pairs]
    if any(isinstance(gradient, tf.IndexedSlices) for gradient in gradients):
        with row_update.updating_shards_and_rows(optimizer, lambda _, gradient: [gradient]):
            yield gradients
    else:
        yield gradients
    sparse_gradients.report_dense_updates(optimizer, gradients, variables)


def apply_at_once(optimizer, gradients, variables, method: str = "apply") -> None:
    """Like `apply`, for gradients that are there in any case: nothing waits for all of them."""
    if isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
        compat.apply_loss_scaled(optimizer, gradients, variables)
    elif method == "apply_gradients":
        optimizer.apply_gradients(list(zip(gradients, variables, strict=True)))
    else:
        optimizer.apply(gradients, variables)


def loss_scale_of(optimizer):
    """Returns by how much the gradients of a step are too large, as `optimizer.scale_loss` makes them.

    Args:
        optimizer: Keras optimizer.

    Returns:
        Scalar tensor or number; None where the loss is not scaled.
    """
    if not isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
        return optimizer.loss_scale_factor
    if not optimizer.built:
        return optimizer.initial_scale
    with replica_state.outside_of_replica():
        return tf.convert_to_tensor(optimizer.dynamic_scale)


def after(gradients):
    """Returns a context in which nothing runs before the gradients are there.

    `iterations` does not depend on them: without this it would count a step whose batch turned out to be the end of
    the data, as it does in Keras.
    """
    tensors = [g.values if isinstance(g, tf.IndexedSlices) else g for g in gradients if g is not None]
    return tf.control_dependencies([] if tf.executing_eagerly() else tensors)


@contextlib.contextmanager
def counting_atomically(optimizer):
    """Lets workers that apply at the same time count every step, under TensorFlow's own coordinator.

    A Keras variable reads, adds and writes back; between the two another worker may have counted too.
    """
    iterations: Any = getattr(optimizer, "_iterations", None)
    strategy = tf.distribute.get_strategy()
    shares_counter = isinstance(strategy, tf.distribute.ParameterServerStrategy) and iterations is not None
    if not shares_counter or "assign_add" in vars(iterations):
        yield
        return
    object.__setattr__(iterations, "assign_add", lambda value: compat.stored(iterations).assign_add(value))
    try:
        yield
    finally:
        object.__delattr__(iterations, "assign_add")


def build_if_needed(optimizer, variables) -> None:
    """Creates the optimizer's variables outside of the graph being traced."""
    if not optimizer.built:
        # A single local replica is traced on this thread, inside its stateless scope.
        with replica_state.outside_of_replica(), tf.init_scope():
            optimizer.build(list(variables))


def install() -> None:
    """Replaces `apply` and `apply_gradients` of every optimizer class that has one of its own, now and later.

    What a subclass makes of gradients before it hands them on is for their sum: the outermost call is recorded.
    """
    base = compat.KerasBaseOptimizer
    compat.replace(base, "apply", dispatch)
    for subclass in base.__subclasses__():
        _replace_methods(subclass)
    inherited = base.__init_subclass__

    def replace_in_subclass(cls, **kwargs):
        inherited(**kwargs)
        _replace_methods(cls)

    base.__init_subclass__ = classmethod(replace_in_subclass)


def _replace_methods(cls) -> None:
    """Replaces what a subclass has of its own; `apply_gradients` of the base calls the `apply` of the instance."""
    for name, make in (("apply", dispatch), ("apply_gradients", dispatch_pairs)):
        if name in vars(cls):
            setattr(cls, name, functools.wraps(vars(cls)[name])(make(vars(cls)[name])))
    for subclass in cls.__subclasses__():
        _replace_methods(subclass)


def dispatch_pairs(original):
    """Returns the `apply_gradients` that optimizer classes with one of their own get.

    Args:
        original: The unbound method it replaces.
    """

    def apply_or_record_pairs(self, grads_and_vars, **kwargs):
        replica = replica_state.current_replica()
        hooks = hooks_outside_of_replicas()
        if hooks is None and (replica is None or _applies_alone(replica)):
            return original(self, grads_and_vars, **kwargs)
        gradients, variables = zip(*grads_and_vars, strict=True)
        if hooks is not None:
            return hooks.apply(self, gradients, variables, "apply_gradients")
        return _apply_in_step(replica, self, gradients, variables, "apply_gradients")

    return apply_or_record_pairs


def dispatch(original):
    """Returns the `apply` that Keras optimizers get: recorded, in place, or the original.

    Args:
        original: The unbound method it replaces.

    Returns:
        A function with the same signature.
    """

    def apply_or_record(self, grads, trainable_variables=None):
        replica = replica_state.current_replica()
        hooks = hooks_outside_of_replicas()
        if hooks is not None:
            return hooks.apply(self, grads, trainable_variables, "apply")
        trainable_variables = None if trainable_variables is None else list(trainable_variables)
        if replica is None:
            with counting_atomically(self), _by_rows(self, grads, trainable_variables) as grads:
                return original(self, grads, trainable_variables)
        if _applies_alone(replica):
            with after(grads), _by_rows(self, grads, trainable_variables) as grads:
                return original(self, grads, trainable_variables)
        return _apply_in_step(replica, self, grads, trainable_variables, "apply")

    return apply_or_record


def _communicates(strategy: tf.distribute.Strategy) -> bool:
    return is_synchronous(strategy) and strategy.extended.communicates


def _applies_alone(replica: replica_state.ReplicaState) -> bool:
    return replica.num_replicas == 1 and replica.recorder is None and not _communicates(replica.strategy)


def _apply_in_step(replica, optimizer, gradients, variables, method: str):
    if replica.recorder is not None and not replica.recorder.in_place:
        return replica.recorder.record_apply(replica, optimizer, gradients, variables, method=method)
    return replica.strategy.keras_hooks.apply_in_replica(replica, optimizer, gradients, variables, method)
