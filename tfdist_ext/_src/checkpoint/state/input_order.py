"""Makes training read a reproducible copy of a pipeline with `deterministic=False` or unseeded shuffles.

TensorFlow Datasets creates both for `shuffle_files=True`. Each `fit` generates its own seed, which checkpoints store.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base.contracts import SourcedDataset, savable
from tfdist_ext._src.checkpoint.state.pass_order import pipelines_of
from tfdist_ext._src.checkpoint.workers import participants
from tfdist_ext._src.data import reproducible, seeding


class InputOrder:
    """The reproducible form of one input.

    Args:
        dataset: A plain or distributed dataset.
        strategy: The strategy of the training state, or None to leave the input as it is.
        may_seed: False if the iterator is saved, which includes its seeds.

    Attributes:
        pipelines: The pipelines of the dataset as training reads them, apart from the value of the seed.
        is_copied: Whether they differ from the given ones.
        takes_seed: Whether `copy` needs a seed.
    """

    def __init__(self, dataset: Any, strategy: tf.distribute.Strategy | None, *, may_seed: bool) -> None:
        self._strategy, self.pipelines = strategy, pipelines_of(dataset)
        self.is_copied = self.takes_seed = False
        can_distribute = isinstance(dataset, SourcedDataset) and dataset.distribute_alike is not None
        if strategy is not None and (can_distribute or isinstance(dataset, tf.data.Dataset)):
            (given,) = self.pipelines
            # Elastic workers start a `fit` at different times, so they cannot agree on a seed.
            seeds = may_seed and savable(strategy).elastic_job is None and reproducible.takes_seed(given)
            self.pipelines = [reproducible.copy_of(given, 1 if seeds else None)]
            self.is_copied = self.pipelines[0] is not given
            self.takes_seed = seeds and self.is_copied

    def new_seed(self, *, is_shared: bool) -> int:
        """Returns a random seed. If it `is_shared`, all workers must call this."""
        seed = int(seeding.fresh_seed()[0]) + 1
        if not is_shared:
            return seed
        return participants.of_strategy(self._strategy).gather(seed, "input seed", stream="restore")[0]

    def copy(self, dataset: Any, seed: int | None, distribute: Callable[[Any], Any] | None) -> Any:
        """Returns what to iterate over in place of the input, or of Keras' transformation of it."""
        (pipeline,) = pipelines_of(dataset)
        distribute = dataset.distribute_alike if isinstance(dataset, SourcedDataset) else distribute
        copied = reproducible.copy_of(pipeline, seed)
        return copied if distribute is None else distribute(copied)
