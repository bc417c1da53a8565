"""Opens the passes of a synchronous worker over its share of a pipeline with `shard_examples`."""

from __future__ import annotations

import itertools
from typing import Any

import tensorflow as tf

from tfdist_ext._src.data import dataset_graphs, example_shards, seeding
from tfdist_ext._src.data.replicas import input_agreement


def why_indivisible(dataset: tf.data.Dataset) -> str | None:
    """Returns why the examples of a pipeline cannot be divided, with the remedy, or None."""
    try:
        _shards_of(dataset)
    except example_shards.NotDivisibleError as error:
        return str(error)
    return None


def _shards_of(dataset: tf.data.Dataset) -> example_shards.ExampleShards:
    return dataset_graphs.remembered(dataset, "shards", lambda: example_shards.ExampleShards(dataset, True))


class OwnShard:
    """One worker's shard.

    Attributes:
        num_rounds: See `ExampleShards`.
        same_each_pass: Whether `open` returns one dataset, which reshuffles by itself.
    """

    def __init__(self, dataset: tf.data.Dataset, num_workers: int, worker: int, base: int) -> None:
        shards = _shards_of(dataset)
        self._order, self._spec = shards.order(num_workers, worker, base), dataset.element_spec
        self._passes = itertools.count()
        self.num_rounds = shards.num_rounds
        # Workers read ahead by different amounts, so they may differ in how often a discarded pass reshuffled.
        may_drift = shards.reopens_stages and self._order.differs_by_pass
        self.same_each_pass = shards.has_cache or not (may_drift or self._order.functions_draw)
        self._order.leave_own_functions_unseeded()
        self._shared = self._order.open(0, self._spec) if self.same_each_pass else None

    @classmethod
    def of(cls, dataset: tf.data.Dataset, extended: Any) -> OwnShard:
        """Returns this worker's shard, which all calls of `fit` share. Runs on every worker."""
        input_agreement.check_source(_shards_of(dataset).fingerprint, extended.process_group)
        base = seeding.agreed_seed(extended.process_group)
        place = extended.num_workers, extended.worker_index
        return dataset_graphs.remembered(dataset, ("examples", *place), lambda: cls(dataset, *place, base))

    def open(self) -> tf.data.Dataset:
        """Returns the dataset of the next pass, in batches of the global size."""
        return self._order.open(next(self._passes), self._spec) if self._shared is None else self._shared
