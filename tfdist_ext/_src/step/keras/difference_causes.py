"""Finds what makes a loop differ from one process in its input, its layers and its strategy; see `differences`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.step.keras import differences

_SET_DATA = "remove the dataset's `auto_shard_policy`"
_SHARDING = {
    "FILE": (
        "the input is sharded by file, which changes the order of examples, and with `repeat` their frequency",
        _SET_DATA,
    ),
    "OFF": ("every worker trains on all examples", _SET_DATA),
    "EXAMPLE": ("`shard_examples` changes the order of examples", "remove it"),
    "FUNCTION": ("each worker reads its own dataset", "pass one dataset of global batches"),
}


def note_sharding(policy: str) -> None:
    """Notes how several workers divide the training data, given a `Sharding.policy`."""
    if policy in _SHARDING:
        differences.note(*_SHARDING[policy])


def note_transfer(strategy: tf.distribute.Strategy) -> None:
    """Notes that values are rounded between tasks."""
    if savable(strategy).transfer_dtype is not None:
        differences.note("`transfer_dtype` rounds the transferred values", "remove it")


def note_lazy_tables(model: keras.Model) -> None:
    """Notes the tables whose unused rows one process would update."""
    has_lazy_table = any(map(sparse_gradients.is_lazy, model.trainable_variables))
    optimizer = model.optimizer
    if isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
        optimizer = optimizer.inner_optimizer
    if has_lazy_table and not sparse_gradients.is_exact_by_rows(optimizer):
        differences.note("a lazy embedding table updates only the rows of each batch", "pass `lazy=False`")


def note_loss_scaling(optimizer: keras.Optimizer, dtypes: Iterable[str]) -> None:
    """Notes that parts of a batch overflow at other steps than the whole, given the dtypes that a step computes in."""
    if isinstance(optimizer, keras.optimizers.LossScaleOptimizer) and "float16" in dtypes:
        differences.note(
            "loss scaling can skip other steps, because float16 gradients overflow separately for each part of a batch",
            "use `mixed_bfloat16`, or the optimizer's fixed `loss_scale_factor` with `auto_scale_loss=False`",
        )


def note_random_operations(kinds: Iterable[str]) -> None:
    """Notes stateful random operations among the types of a step's operations, on a TPU."""
    if not compat.STATEFUL_RANDOM.isdisjoint(kinds):
        differences.note(
            "the step uses stateful tf.random operations, which a resumed run does not reproduce either",
            "use `keras.random` with a `SeedGenerator`",
        )


def compute_dtypes(model: keras.Model) -> Iterator[str]:
    """Yields the dtype that each layer computes in."""
    return (layer.compute_dtype for layer in compat.layers_of(model))
