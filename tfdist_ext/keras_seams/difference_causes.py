"""Finds what makes a loop differ from one process in its input, its layers and its strategy; see `differences`."""

from __future__ import annotations

import inspect
import random
import weakref
from collections.abc import Iterable, Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.contracts import SourcedDataset, savable
from tfdist_ext.data import augmentation, generated_seed
from tfdist_ext.keras_seams import differences
from tfdist_ext.loop.epochs import Epochs
from tfdist_ext.sharding import sparse_gradients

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
# The generators and random states that input has been prefetched from beyond the last step, by ID.
_read_ahead: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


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
    """Notes stateful random operations among the types of a step's operations, on parameter servers or a TPU."""
    if not compat.STATEFUL_RANDOM.isdisjoint(kinds):
        differences.note(
            "the step uses stateful tf.random operations, which a resumed run does not reproduce either",
            "use `keras.random` with a `SeedGenerator`",
        )


def compute_dtypes(model: keras.Model) -> Iterator[str]:
    """Yields the dtype that each layer computes in."""
    return (layer.compute_dtype for layer in compat.layers_of(model))


class RandomInput:
    """Notes input that depends on timing, despite a seed.

    Create it before Keras loads the first batches of Python input for their types, which shows whether they are random.

    Args:
        given: The `x` of a loop.
    """

    def __init__(self, given: object):
        is_python = isinstance(given, keras.utils.PyDataset) or inspect.isgenerator(given)
        self._streams = _python_streams() if is_python else None

    def note(self, epochs: Epochs, *, reads_further: bool) -> None:
        """Inspects the distributed input. `reads_further` specifies that it is prefetched further than by Keras."""
        if compat.global_seed() is None or generated_seed.is_in_force():
            return  # One process has no result to compare with.
        given = epochs.given
        draws_in_python = self._streams is not None and self._streams != _python_streams()
        if draws_in_python and isinstance(given, keras.utils.PyDataset) and given.workers > 1:
            differences.note(
                "a parallel `PyDataset` draws random numbers in an order that depends on timing",
                "pass `workers=1`",
            )
        sources = given.source_datasets if isinstance(given, SourcedDataset) else [given]
        datasets = [one for one in sources if isinstance(one, tf.data.Dataset)]
        if any(map(augmentation.draws_in_parallel, datasets)) and not compat.is_op_determinism_enabled():
            differences.note(
                "a parallel `map` draws random numbers in an order that depends on timing",
                "remove `num_parallel_calls`, or move the augmentation into the model",
            )
        states = [*_generators(given, datasets), *([np.random] if draws_in_python else [])]
        if any(id(state) in _read_ahead for state in states):
            differences.note(
                "the input continues a generator or random stream that earlier input has prefetched from",
                "give each input its own seeded generator",
            )
        if reads_further and epochs.steps_per_epoch not in (None, -1, epochs.data_adapter.num_batches):
            _read_ahead.update({id(state): state for state in states})


def _generators(given: object, datasets: list[tf.data.Dataset]) -> Iterator[Any]:
    if inspect.isgenerator(given):
        yield given
    for dataset in datasets:
        yield from (v for _, v in compat.dataset_variables(dataset) if augmentation.is_generator_state(v))


def _python_streams() -> object:
    return random.getstate(), [
        np.asarray(part).tolist() for part in tf.nest.flatten(np.random.get_state(legacy=False))
    ]
