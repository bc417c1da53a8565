"""Places the weights of each stage on its worker, and lets traces use the weights that a worker does not hold."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.partition import Partition, PartitionedInitializer
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.sharding.storage.over_workers import OverWorkers
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.synchronous.fully_sharded.variable import GatheredVariable
from tfdist_ext._src.synchronous.tensor_parallel.variable import TensorParallelVariable, TensorSlices
from tfdist_ext._src.synchronous.worker_groups import WorkerGroups


class _SlicesOfStage(TensorSlices):
    # Outside of its stage, the weight is gathered whole.
    contribution = OverWorkers.contribution


class StageVariable(GatheredVariable):
    """A weight of one stage. The workers of the other stages hold empty shards, and fetch it outside of steps.

    Attributes:
        stage: The stage that holds it.
        in_stage: The weight as the layers of its stage see it: an ordinary or a tensor-parallel variable.
    """

    def __init__(
        self, shard: tf.Variable, partition: Partition, name: str, *, stage: int, split: Partition | None
    ):
        in_stage = shard if split is None else TensorParallelVariable(shard, split, name)
        super().__init__(shard, partition, name)
        self.stage, self.in_stage = stage, in_stage
        self.storage_class = OverWorkers if split is None else _SlicesOfStage

    def read_value(self) -> tf.Tensor:
        """Gathers the whole value. Runs on every worker."""
        if replica_state.current_replica() is not None:
            raise NotImplementedError(
                f"`{self.name}` belongs to a pipeline stage, so a step of another model cannot read it. Use `fit`, "
                "`evaluate` and `predict` of the `PipelineModel`, or call the other model outside of `strategy.run`."
            )
        return super().read_value()


@dataclasses.dataclass
class _StageInitializer(PartitionedInitializer):
    split: Partition | None = None


def place(stages: Sequence[Sequence[keras.Layer]], groups: WorkerGroups) -> None:
    """Assigns weights to their stages. Scalars and weights that several stages share remain in every stage."""
    assert groups.world is not None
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
            wrap = functools.partial(_on_stage, groups, stage, weight.shape[0])
            if compat.stored(weight) is None:
                compat.wrap_initializer(weight, wrap)
                continue
            with tf.init_scope():
                # Pretrained weights may have been loaded on the chief only.
                value = groups.world.broadcast(compat.stored(weight), "variable/stage")
                initializer: Callable[..., Any] = lambda shape, dtype, value=value: value  # noqa: E731
                if (split := storage_of(weight).partition) is not None:
                    initializer = PartitionedInitializer(initializer, split)
                compat.recreate_variable(weight, wrap(initializer))
            released.append(weight.path)
    if released:
        logging.warning(
            "%d weights, such as `%s`, were created on every worker before their `PipelineModel`. Each worker now "
            "releases those of other stages. To avoid that memory peak, create the blocks and the model inside one "
            "`with keras.StatelessScope():`.",
            *(len(released), released[0]),
        )


def _on_stage(
    groups: WorkerGroups, stage: int, length: int, initializer: Callable[..., Any]
) -> PartitionedInitializer:
    """Returns the initializer of a stage's weight, which keeps the split of a tensor-parallel one."""
    assert groups.model is not None and groups.stages is not None
    partition, split = Partition.owned_by(groups.stages, stage, length), None
    if isinstance(initializer, PartitionedInitializer):
        # Another model in the same stateless scope may have placed the weight already.
        split = initializer.split if isinstance(initializer, _StageInitializer) else initializer.partition
        initializer = initializer.initializer
    if split is not None:
        runs = enumerate(split.layout.shard_sizes, stage * groups.layout.tensor)
        partition = Partition(groups.model, RowLayout(groups.model.num_workers, runs), split.axis)
    create = functools.partial(StageVariable, stage=stage, split=split)
    return _StageInitializer(initializer, partition, create, split)


def owner_of(variable: keras.Variable) -> int | None:
    """Returns the stage that holds a variable, or None if all stages do."""
    value = storage_of(variable).value
    return value.stage if isinstance(value, StageVariable) else None


@contextlib.contextmanager
def stored_in(pairs: Iterable[tuple[keras.Variable, tf.Variable]]) -> Iterator[None]:
    """Temporarily gives Keras variables other values."""
    with contextlib.ExitStack() as stack:
        for variable, value in pairs:
            stack.enter_context(compat.stored_in(variable, value))
        yield


def of_stage(model: keras.Model, stage: int) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which the weights of this worker's stage are as they are without a pipeline."""
    return stored_in((w, compat.stored(w).in_stage) for w in model.weights if owner_of(w) == stage)


def unallocated(model: keras.Model) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which any worker can trace the whole model, but not run it."""
    absent = [v for v in model.variables if compat.stored(v) is None or storage_of(v).partition]
    return stored_in((variable, compat.unallocated_like(variable)) for variable in absent)
