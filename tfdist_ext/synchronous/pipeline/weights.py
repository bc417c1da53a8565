"""Places the weights of each stage on its worker, and lets traces use the weights that a worker does not hold."""

from __future__ import annotations

import collections
import contextlib
import functools
from collections.abc import Iterable, Iterator, Sequence

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.sharding.partition import Partition, PartitionedInitializer
from tfdist_ext.synchronous.tables.variable import local_part, over_workers
from tfdist_ext.synchronous.worker_groups import WorkerGroups


def place(stages: Sequence[Sequence[keras.Layer]], groups: WorkerGroups) -> None:
    """Assigns weights to their stages. Scalars and weights that several stages share remain on every worker."""
    assert groups.model is not None and groups.world is not None
    by_stage = [{id(weight): weight for block in blocks for weight in block.weights} for blocks in stages]
    num_users = collections.Counter(key for weights in by_stage for key in weights)
    released = []
    for stage, weights in enumerate(by_stage):
        for key, weight in weights.items():
            if owner_of(weight) not in (None, stage):
                raise ValueError(
                    f"`{weight.path}` already belongs to stage {owner_of(weight)} of another `PipelineModel`. Pass "
                    "`stages` so that it stays there, or create new blocks."
                )
            can_move = weight.ndim and all(weight.shape) and tf.as_dtype(weight.dtype).is_numeric
            if num_users[key] > 1 or not can_move or owner_of(weight) == stage:
                continue
            partition = Partition.owned_by(groups.model, stage, weight.shape[0])
            wrap = functools.partial(PartitionedInitializer, partition=partition)
            if compat.stored(weight) is None:
                compat.wrap_initializer(weight, wrap)
                continue
            with tf.init_scope():
                # Pretrained weights may have been loaded on the chief only.
                value = groups.world.broadcast(compat.stored(weight), "variable/stage")
                compat.recreate_variable(weight, wrap(lambda shape, dtype, value=value: value))
            released.append(weight.path)
    if released:
        logging.warning(
            "%d weights, such as `%s`, were created on every worker before their `PipelineModel`. Each worker now "
            "releases those of other stages. To avoid that memory peak, create the blocks and the model inside one "
            "`with keras.StatelessScope():`.",
            *(len(released), released[0]),
        )


def owner_of(variable: keras.Variable) -> int | None:
    """Returns the stage that holds a variable, or None if all stages do."""
    stored = over_workers(variable)
    return None if stored is None else stored.partition.owner


@contextlib.contextmanager
def stored_in(pairs: Iterable[tuple[keras.Variable, tf.Variable]]) -> Iterator[None]:
    """Temporarily gives Keras variables other values."""
    with contextlib.ExitStack() as stack:
        for variable, value in pairs:
            stack.enter_context(compat.stored_in(variable, value))
        yield


def of_stage(model: keras.Model, stage: int) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which the weights of this worker's stage are ordinary variables."""
    return stored_in((weight, local_part(weight)) for weight in model.weights if owner_of(weight) == stage)


def unallocated(model: keras.Model) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which any worker can trace the whole model, but not run it."""
    absent = [v for v in model.variables if compat.stored(v) is None or over_workers(v) is not None]
    return stored_in((variable, compat.unallocated_like(variable)) for variable in absent)
