"""Which functions of Keras ask a strategy of this package what to do?

`install` replaces those that all families of strategies need. Each asks whether the model, or the code that calls it,
belongs to one of our strategies, and otherwise does exactly what it did.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping

import keras
import tensorflow as tf

from tfdist_ext import compat, events
from tfdist_ext.compat import TensorFlowTrainer
from tfdist_ext.contracts import savable
from tfdist_ext.keras_seams import (
    adjustments,
    belonging,
    building,
    fused_updates,
    global_seeds,
    loops,
    losses,
    optimizers,
    replica_collectives,
    replica_state,
)
from tfdist_ext.keras_seams.hooks import hooks_of, hooks_of_model
from tfdist_ext.sharding.initial_values import InitialValue

# Weyl sequence: replicas get seeds far apart. The first one keeps that of one device.
_GOLDEN_RATIO = 0x9E3779B9
_checks_of_lone_models: list[Callable] = []


@functools.cache
def install() -> None:
    """Replaces the functions, once in a process; called where a strategy is made."""
    for name in ("train_function", "test_function", "predict_function"):
        compat.replace(TensorFlowTrainer, f"make_{name}", functools.partial(_making, name))
    compat.replace(TensorFlowTrainer, "_maybe_symbolic_build", _building)
    for name in ("fit", "evaluate", "predict", "train_on_batch", "test_on_batch", "predict_on_batch"):
        compat.replace(TensorFlowTrainer, name, _running)
    compat.replace(TensorFlowTrainer, "compile", _compiling)
    compat.replace(keras.random.SeedGenerator, "next", _drawing)
    compat.replace(keras.metrics.Metric, "add_variable", building.add_variable)
    for name, make in replica_collectives.REPLACEMENTS.items():
        compat.replace(tf.distribute.ReplicaContext, name, make)
    compat.replace(keras.callbacks.CallbackList, "on_epoch_end", _telling_epochs)
    compat.let_keras_variables_be_sharded()
    compat.describe_initial_values(InitialValue)
    optimizers.install()
    losses.install()
    adjustments.install()
    compat.replace(compat.KerasSeedModule, "global_seed_generator", global_seeds.generator_in_steps)
    compat.replace_property(
        tf.distribute.ReplicaContext, "replica_id_in_sync_group", replica_collectives.replica_id
    )


def check_lone_models(check: Callable) -> None:
    """Has a function of the model called where Keras runs one that belongs to no strategy of this package."""
    _checks_of_lone_models.append(check)


def _making(name: str, original):
    def make_function(self, force=False):
        hooks = hooks_of_model(self)
        if hooks is None or (getattr(self, name) is not None and not force):
            return original(self, force)
        setattr(self, name, getattr(hooks, name)(self))
        return None

    return make_function


def _building(original):
    def build(self, iterator=None, data_batch=None):
        hooks = hooks_of_model(self)
        if hooks is None:
            return original(self, iterator=iterator, data_batch=data_batch)
        return hooks.build(self, iterator, data_batch)

    return build


def _compiling(original):
    def compile_checked(self, *args, **kwargs):
        belonging.check_scope(self, "compile")
        hooks = hooks_of_model(self)
        if hooks is None:
            original(self, *args, **kwargs)
            return
        with compat.strategy_of(self).scope():
            # What is given by name is then made here, wherever the user calls `compile`.
            original(self, *args, **kwargs)
        given = inspect.signature(original).bind_partial(self, *args, **kwargs).arguments
        fused_updates.note_jit_compile(self, given.get("jit_compile", "auto"))
        belonging.check_compiled(self)
        hooks.check_compiled(self)

    return compile_checked


def _running(original):
    def run(self, *args, **kwargs):
        belonging.check_scope(self, original.__name__)
        given = inspect.signature(original).bind_partial(self, *args, **kwargs).arguments
        belonging.check_data(self, *(given.get(name) for name in ("x", "validation_data", "class_weight")))
        hooks = hooks_of_model(self)
        if hooks is None:
            for check in _checks_of_lone_models:
                check(self)
            with loops.running(None):
                return original(self, *args, **kwargs)
        callbacks = None if compat.is_validation(kwargs) else given.get("callbacks")
        with loops.running(hooks), hooks.running(original.__name__, self, callbacks):
            with global_seeds.continuing_stream(compat.strategy_of(self)):
                return original(self, *args, **kwargs)

    return run


def _drawing(original):
    """Gives each replica a random stream of its own; the state stays what it is on one device, the same everywhere."""

    def next_seed(self, ordered=True):
        seed = original(self, ordered)
        replica = replica_state.current_replica()
        if replica is not None and replica.stream_index is not None:
            replica.used_stream_index = True
            offset = tf.cast((replica.stream_index * _GOLDEN_RATIO) % 2**31, seed.dtype)
            return seed + tf.stack([offset, tf.zeros_like(offset)])
        stream = 0 if replica is not None and replica.has_whole_batch else _stream_of_this_replica()
        if tf.is_tensor(stream):
            offset = tf.cast(tf.cast(stream, tf.int64) * _GOLDEN_RATIO % 2**31, seed.dtype)
            return seed + tf.stack([offset, tf.zeros_like(offset)])
        if not stream:
            return seed
        offset = (stream * _GOLDEN_RATIO) % 2**31
        return seed + tf.constant([offset, 0], seed.dtype)

    return next_seed


def _stream_of_this_replica() -> int | tf.Tensor:
    replica = replica_state.current_replica()
    if replica is not None:
        return replica_collectives.position_of(replica)
    context = tf.distribute.get_replica_context()
    hooks = None if context is None else hooks_of(context.strategy)
    return 0 if hooks is None else hooks.stream_of_replica(compat.local_replica(context))


def _telling_epochs(original):
    def on_epoch_end(self, epoch, logs=None):
        model = self.callbacks[0].model if self.callbacks else None
        hooks = hooks_of_model(model) if self.callbacks else None
        if hooks is not None:
            hooks.epoch_ends(model)
        original(self, epoch, logs)
        if hooks is not None and (job := savable(compat.strategy_of(model)).elastic_job) and job.is_skipping:
            return
        numbers = {name: _number(value) for name, value in _flattened(logs or {})}
        told = {name: number for name, number in numbers.items() if number is not None}
        events.emit("epoch_ended", epoch=epoch, logs=told)

    return on_epoch_end


def _flattened(logs: Mapping[str, object]) -> Iterator[tuple[str, object]]:
    """Yields logs under the names that `History` uses: a dictionary result contributes its own keys."""
    for name, value in logs.items():
        if isinstance(value, Mapping):
            yield from _flattened(value)
        else:
            yield name, value


def _number(value) -> float | None:
    """Returns a log as a number; None for one that is none, as a vector or a text."""
    try:
        return float(keras.ops.convert_to_numpy(value))
    except (TypeError, ValueError):
        return None
