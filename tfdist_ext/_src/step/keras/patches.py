"""Which functions of Keras ask a strategy of this package what to do?

`install` replaces those that all families of strategies need. Each asks whether the model, or the code that calls it,
belongs to one of our strategies, and otherwise does exactly what it did.
"""

from __future__ import annotations

import functools

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.initial_values import InitialValue
from tfdist_ext._src.step.keras import (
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
from tfdist_ext._src.step.keras.draws import seeds


@functools.cache
def install() -> None:
    """Replaces the functions, once in a process; called where a strategy is made."""
    trainer.install()
    compat.replace(keras.random.SeedGenerator, "next", seeds.next_on_replica)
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
