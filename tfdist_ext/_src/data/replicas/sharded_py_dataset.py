"""Loads each batch of a `keras.utils.PyDataset` on one worker and sends it to the others.

Of `n` workers, worker `i` loads batches `i`, `i + n`, ... of an epoch in the background. Every `n`-th step gathers one
batch from each worker. Only steps start collectives, so all workers start the same ones however the loop ends.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator, Sequence
from typing import Any, NoReturn

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat, errors, task_comparison
from tfdist_ext._src.data.replicas import distributed_dataset
from tfdist_ext._src.step.inputs import fingerprints

_OPTION = "shard_across_workers"
# Bounds the list of indices where an infinite dataset is read without a number of steps.
_MAX_PLANNED_BATCHES = 1 << 20


def opts_in(dataset: object) -> bool:
    """Returns whether this worker's input asks to be sharded."""
    return isinstance(dataset, keras.utils.PyDataset) and bool(getattr(dataset, _OPTION, False))


def is_requested(dataset: object, strategy: tf.distribute.Strategy) -> bool:
    """Returns whether the input of a Keras loop is a `PyDataset` that opts in on all of several workers.

    Sharding is not the default because it changes the data of a dataset whose `__getitem__` has state.
    """
    if not isinstance(dataset, keras.utils.PyDataset) or strategy.extended.num_workers == 1:
        return False
    if strategy.extended.regroups:
        return False
    return task_comparison.is_true_everywhere(
        strategy.process_group, opts_in(dataset), name="input/py_dataset"
    )


class ShardedPyDataset(compat.PyDatasetAdapter):
    """A Keras data adapter that yields all global batches and loads only this worker's share.

    Args:
        dataset: A dataset that returns the same batch for an index on every worker.
        strategy: A synchronous strategy with several workers.
        class_weight: As in `fit`.
        shuffle: As in `fit`.

    Attributes:
        batches_per_epoch: How many batches an epoch reads, or None for a whole pass. Later ones are not loaded ahead,
            because `on_epoch_end` may change them.
    """

    def __init__(
        self,
        dataset: keras.utils.PyDataset,
        strategy: tf.distribute.Strategy,
        class_weight: dict[int, float] | None,
        shuffle: bool,
    ) -> None:
        super().__init__(dataset, class_weight, shuffle)
        self.batches_per_epoch: int | None = None
        self._strategy = strategy
        self._group = strategy.extended.data_group
        self._number = strategy.next_input_number()
        self._passes = itertools.count()
        self._num_yielded = 0
        self._spec: Any = None

    def get_tf_dataset(self) -> distributed_dataset.DistributedDataset:
        """Returns the distributed dataset that Keras reads."""
        dataset = super().get_tf_dataset()
        self._spec = dataset.element_spec
        distributed = distributed_dataset.from_global_dataset(dataset, self._strategy, may_split_early=False)
        distributed.source_datasets = [dataset]
        return distributed

    def generate(self) -> Iterator[Any]:
        """Yields the global batches of one pass."""
        stream, reason = f"input/{self._number}/pass/{next(self._passes)}/", ""
        try:
            order = self._agreed_order(stream)
            while indices := list(itertools.islice(order, self.batches_per_epoch or _MAX_PLANNED_BATCHES)):
                for batch in self._exchange_batches(stream, indices):
                    self._num_yielded += 1
                    yield batch
        except Exception as error:
            reason = f"{type(error).__name__}: {error}"
            raise
        finally:
            if not sys.is_finalizing():
                self._group.abandon_all(stream, reason)

    def _agreed_order(self, stream: str) -> Iterator[int]:
        length = self.py_dataset.num_batches
        own = "infinite" if length is None else f"{length} batches, shuffle={bool(self.shuffle)}"
        plans = self._gather_text(stream, f"{own}, steps={self.batches_per_epoch}")
        for rank, plan in enumerate(plans):
            if plan != plans[0]:
                problem = f"is read differently ({plans[0]}; {plan})"
                self._fail(problem, (0, rank), (plans[0], plan), "Use the same dataset and arguments")
        return self.indices()

    def indices(self) -> Iterator[int]:
        """Returns the indices of the batches of a new pass."""
        if self.py_dataset.num_batches is None:
            return itertools.count(self._num_yielded if self.continues_across_passes else 0)
        return iter(self.order())

    def _exchange_batches(self, stream: str, indices: list[int]) -> Iterator[Any]:
        rank, size = self._group.rank, self._group.size
        own, first = indices[rank::size], indices[:size]
        if own:
            own.insert(1, first[(rank + 1) % len(first)])
        specs = tf.nest.flatten(self._spec, expand_composites=True)
        with self.loading(own) as loaded:
            for start in range(0, len(indices), size):
                parts = _serialize(next(loaded, []))
                if start == 0:
                    self._check_repeatable(stream, first, parts, _serialize(next(loaded, [])))
                gathered = [self._gather(stream, part) for part in parts or [b""] * len(specs)]
                for owner in range(min(size, len(indices) - start)):
                    tensors = [
                        tf.io.parse_tensor(part[owner].tobytes(), spec.dtype)
                        for part, spec in zip(gathered, specs, strict=True)
                    ]
                    yield tf.nest.pack_sequence_as(self._spec, tensors, expand_composites=True)

    def _check_repeatable(
        self, stream: str, indices: Sequence[int], own: list[bytes], of_next_worker: list[bytes]
    ) -> None:
        """Compares each worker's first batch with a copy that the previous worker loaded second.

        The copy comes from another process after other calls, which exposes both different data and state.
        """
        text = " ".join(fingerprints.of_bytes(b"".join(parts)) for parts in (own, of_next_worker))
        digests = [answer.split() for answer in self._gather_text(stream, text)]
        for owner, index in enumerate(indices):
            checker = (owner - 1) % len(indices)
            values = digests[owner][0], digests[checker][1]
            if values[0] != values[1]:
                remedy = (
                    "Seed shuffling with the epoch and augmentation with the epoch and the index, as in "
                    f"`np.random.default_rng([epoch, index])`, or remove `{_OPTION}`"
                )
                self._fail(f"returned different batches for index {index}", (owner, checker), values, remedy)

    def _gather(self, stream: str, payload: bytes) -> list[np.ndarray]:
        gathered = self._strategy.extended.exchange_input(stream, np.frombuffer(payload, np.uint8))
        if gathered is None:
            raise RuntimeError("Cannot read the `PyDataset` after an input pipeline of this worker failed.")
        return list(gathered)

    def _gather_text(self, stream: str, text: str) -> list[str]:
        return [answer.tobytes().decode() for answer in self._gather(stream, text.encode())]

    def _fail(self, problem: str, ranks: tuple[int, int], values: tuple[str, str], remedy: str) -> NoReturn:
        tasks = self._group.task_names[ranks[0]], self._group.task_names[ranks[1]]
        error = errors.ConfigurationMismatchError(
            f"`{type(self.py_dataset).__name__}` sets `{_OPTION}` but {problem} on {tasks[0]} and {tasks[1]}. "
            f"{remedy}.",
            field="py_dataset",
            tasks=tasks,
            values=values,
        )
        self._strategy.note_failure(error)
        raise error


def _serialize(tensors: list[tf.Tensor]) -> list[bytes]:
    return [tf.io.serialize_tensor(tensor).numpy() for tensor in tensors]
