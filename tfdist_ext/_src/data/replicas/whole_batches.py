"""Reads the global batches of a dataset directly. Dividing a small batch in `tf.data` costs more than computing it."""

from __future__ import annotations

import dataclasses
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import position_of
from tfdist_ext._src.data.held_iterator import HeldIterator
from tfdist_ext._src.data.preprocessing import costs, deferral

# Dividing a batch takes about as long as this many calls of a trivial `map`.
_CALLS_PER_DIVISION = 64


@dataclasses.dataclass(frozen=True)
class WholeBatches:
    """A dataset of dense batches that every worker can read at no extra cost, in the same order.

    Attributes:
        dataset: The batches.
        batch_size: The argument of its last batching stage. The actual sizes may differ.
    """

    dataset: tf.data.Dataset
    batch_size: int


def find(
    dataset: tf.data.Dataset, ordered: tf.data.Dataset, early: deferral.Deferred | None, num_workers: int
) -> WholeBatches | None:
    """Returns the whole batches of a pipeline, or None if it should be divided.

    Args:
        dataset: The user's pipeline.
        ordered: What all workers read in the same order: that pipeline or the source of `early`, or a seeded copy.
        early: The preprocessing that the workers could divide.
        num_workers: The number of workers.
    """
    stages, specs = list(compat.dataset_nodes(dataset)), tf.nest.flatten(dataset.element_spec)
    size = next(filter(None, (compat.dataset_settings(stage).get("batch_size") for stage in stages)), None)
    is_dense = costs.is_dense(specs) and all(spec.shape.rank for spec in specs)
    if size is None or not is_dense or any(map(position_of, stages)):
        return None
    if early is None:
        return WholeBatches(ordered, size)
    is_trivial = costs.are_trivial(node.op for function in early.functions() for node in function.nodes)
    extra_calls = size * (1 - 1 / num_workers) if early.inputs else 0
    is_ordered = ordered is early.source and not compat.unordered_steps(dataset)
    is_cheap = is_trivial and extra_calls <= _CALLS_PER_DIVISION
    return WholeBatches(dataset, size) if is_ordered and is_cheap else None


class WholePass:
    """An iterator that closes without a long wait. See `HeldIterator` for `shares_state`."""

    def __init__(self, dataset: tf.data.Dataset, shares_state: bool):
        self._held = HeldIterator(iter(dataset))
        self._held.shares_state = shares_state
        self._held.close_with(self)

    def get_next(self) -> Any:
        """Returns the next batch. Raises `OutOfRangeError` at the end."""
        return self._held.iterator.get_next()

    def __iter__(self) -> WholePass:
        return self

    def __next__(self) -> Any:
        return next(self._held.iterator)
