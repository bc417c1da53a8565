"""Which functions of Keras ask a strategy of this package what to do?

`install` replaces those that all families of strategies need. Each asks whether the model, or the code that calls it,
belongs to one of our strategies, and otherwise does exactly what it did.
"""

from __future__ import annotations

import functools

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.keras_seams import (
    adjustments,
    building,
    derivatives,
    global_seeds,
    losses,
    operation_sites,
    optimizers,
    replica_collectives,
    trainer,
)
from tfdist_ext.keras_seams.hooks import hooks_of
from tfdist_ext.sharding.initial_values import InitialValue
from tfdist_ext.step import replica_state
from tfdist_ext.step_analysis import call_sites
from tfdist_ext.step_analysis import trace as trace_lib

# Weyl sequence: replicas get seeds far apart. The first one keeps that of one device.
_GOLDEN_RATIO = 0x9E3779B9


@functools.cache
def install() -> None:
    """Replaces the functions, once in a process; called where a strategy is made."""
    trainer.install()
    compat.replace(keras.random.SeedGenerator, "next", _drawing)
    compat.replace(keras.metrics.Metric, "add_variable", building.add_variable)
    for name, make in replica_collectives.REPLACEMENTS.items():
        compat.replace(tf.distribute.ReplicaContext, name, make)
    compat.let_keras_variables_be_sharded()
    compat.describe_initial_values(InitialValue)
    optimizers.install()
    losses.install()
    adjustments.install()
    operation_sites.install()
    derivatives.install()
    compat.replace(compat.KerasSeedModule, "global_seed_generator", global_seeds.generator_in_steps)
    compat.replace_property(
        tf.distribute.ReplicaContext, "replica_id_in_sync_group", replica_collectives.replica_id
    )


def _drawing(original):
    """Gives each replica a random stream of its own; the state stays what it is on one device, the same everywhere."""

    def next_seed(self, ordered=True):
        seed = original(self, ordered)
        replica, sites = replica_state.current_replica(), call_sites.current()
        site = None if sites is None else sites.next((id(self), "seed"))
        if trace := trace_lib.current():
            return trace.seed(site, seed)
        if site in call_sites.verdict().shared_seeds:
            return seed
        if replica is not None and replica.stream_index is not None:
            replica.recording.used_stream_index = True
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
