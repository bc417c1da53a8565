"""Divides each global batch among the workers that train when its step runs.

Every worker reads the unprocessed global batches and keeps them until their step is committed. Only preprocessing runs
ahead for particular shares, so a change repeats that much and never reopens the source.
"""

from __future__ import annotations

import functools
import threading
import zlib
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import BatchedDataset
from tfdist_ext._src.checkpoint.state import pass_order
from tfdist_ext._src.data import augmentation, example_shards, file_samples, seeding
from tfdist_ext._src.data.held_iterator import HeldIterator
from tfdist_ext._src.data.replicas import distributed_dataset, early_split, input_agreement
from tfdist_ext._src.data.replicas.replica_values import PerReplicaBatch
from tfdist_ext._src.step.inputs import batches, fingerprints, shard_requests
from tfdist_ext._src.step.inputs.shares import Shares
from tfdist_ext._src.synchronous.elastic.feed import Feed

_POLICIES = tf.data.experimental.AutoShardPolicy


def reject_input(what: str, remedy: str) -> NoReturn:
    """Raises the error for input whose examples depend on the number of workers."""
    raise NotImplementedError(
        f"{what} is unsupported when elastic workers regroup in place, because they must all be able to read every "
        f"global batch. {remedy}, or pass `Elastic(..., restart=True)`."
    )


def fingerprint_of(batch: Any) -> str:
    """Identifies the content of a batch."""
    leaves = [leaf for leaf in tf.nest.flatten(batch, expand_composites=True) if leaf is not None]
    return "".join(fingerprints.of_tensor(leaf) for leaf in leaves if leaf.dtype != tf.variant)


class ElasticDataset(compat.DistributedDataset, BatchedDataset):
    """A dataset of global batches that only Keras' loops can read.

    Args:
        dataset: The user's dataset.
        strategy: An elastic strategy.
        open_context: Returns a seed that all workers share, and whether batches may be split before preprocessing.

    Attributes:
        calls_python: Whether the pipeline runs Python code, which may have state.
    """

    def __init__(
        self,
        dataset: tf.data.Dataset,
        strategy: tf.distribute.Strategy,
        open_context: Callable[[], tuple[int, bool]],
    ):
        if not isinstance(dataset, tf.data.Dataset):
            raise ValueError(
                f"Argument `dataset` must be a tf.data.Dataset; received {type(dataset).__name__}."
            )
        distributed_dataset.require_batched(dataset)
        policy = dataset.options().experimental_distribute.auto_shard_policy
        if policy in (_POLICIES.FILE, _POLICIES.OFF):
            reject_input(f"auto_shard_policy={policy.name}", "Use AUTO or DATA")
        if shard_requests.is_requested(dataset):
            example_shards.report_refusal(example_shards.ELASTIC)
        nodes = list(compat.dataset_nodes(dataset))
        if any("DataService" in compat.dataset_type_name(node) for node in nodes):
            reject_input("The tf.data service", "Read the data on each worker")
        functions = [function for node in nodes for function in compat.dataset_functions(node)]
        self.calls_python = any(
            "PyFunc" in kind for one in functions for kind in compat.operation_types(one.graph)
        )
        self.source_datasets = [dataset]
        self._strategy, self._open_context = strategy, open_context
        self._readers: dict[bool, _Reader] = {}

    @property
    def element_spec(self) -> Any:
        """Specs of a replica's batch."""
        return self.batch_spec

    @property
    def batch_spec(self) -> Any:
        """Specs of a replica's batch."""
        return batches.with_unknown_rows(self.source_datasets[0].element_spec)

    @property
    def cardinality(self) -> int:
        """The number of global batches, or tf.data's constant for infinite or unknown."""
        return int(self.source_datasets[0].cardinality())

    def __iter__(self) -> Pass:
        seed, splits_early = self._open_context()
        if splits_early not in self._readers:
            self._readers[splits_early] = _Reader(self, self._strategy.extended, seed, splits_early)
        return Pass(self._readers[splits_early])


class _Reader:
    """What the passes over one dataset share."""

    def __init__(self, owner: ElasticDataset, extended: Any, seed: int, splits_early: bool):
        (dataset,) = owner.source_datasets
        self.early = early_split.plan(dataset, None) if splits_early else None
        self.replica_ids, self.num_local = extended.local_replica_ids, len(extended.worker_devices)
        self.num_workers = extended.num_workers
        self.batch_size = batches.static_num_rows(dataset.element_spec)
        self.calls_python = owner.calls_python
        self.shares_state = distributed_dataset.passes_share_state(dataset)
        self.batch_spec = owner.batch_spec
        self.length = owner.cardinality
        # A pass can be counted through without reading it if the order of later ones does not depend on that.
        self.skipping = pass_order.Skipping.READ if owner.calls_python else pass_order.skipping(dataset)[0]
        source = dataset if self.early is None else self.early.source
        self.compared = augmentation.comparison(source)
        # Part of each step's digest, so that workers with different vocabularies or sources fail.
        self.salt = zlib.crc32((input_agreement.describe_tables(dataset) + self.compared.source).encode())
        self.paths = file_samples.of_pipeline(dataset)
        self.spec = source.element_spec
        self._reopen, self._same_each_pass = seeding.order_of_seed(
            source, seed, extended.worker_index, same_draws=not self.compared.positions
        )
        self._dataset: tf.data.Dataset | None = None
        self._num_passes = 0
        self.feed = Feed()

    def open(self) -> Iterator[Any]:
        if self._dataset is None or not self._same_each_pass:
            self._dataset = self._reopen(self._num_passes)
        self._num_passes += 1
        return iter(self._dataset)

    @functools.cached_property
    def weights_spec(self) -> tf.TensorSpec:
        return tf.TensorSpec([self.num_local * self.num_workers], tf.int64)

    @functools.cached_property
    def step_input(self) -> StepInput:
        return StepInput(self)

    @functools.cached_property
    def preprocessing(self) -> tf.data.Dataset:
        """Preprocesses this worker's examples of the batches from `feed`."""
        assert self.early is not None
        raw = self.feed.dataset((self.spec, self.weights_spec))
        return early_split.local_pipeline(self.early, raw, self.replica_ids, None, self.compared).prefetch(2)


class Pass:
    """One pass over the global batches. Iterating yields the pass itself with each unprocessed batch.

    Attributes:
        is_compared: Whether the workers have compared their steps in this pass.
    """

    def __init__(self, reader: _Reader):
        self._reader = reader
        self.is_compared = False
        self._source = HeldIterator(reader.open())
        self._source.shares_state = reader.shares_state
        self._source.close_with(self)
        self._window = _Window(self._source)
        self._index = 0
        self._shares: Shares | None = None
        self._weights: tf.Tensor | None = None
        self._preprocessed: HeldIterator | None = None
        self._preprocessed_index = -1
        self._fed: Iterator[Any] = iter(())

    def __iter__(self) -> Pass:
        return self

    def __next__(self) -> tuple[Pass, Any]:
        batch = self._window.get(self._index)
        self.advance()
        return self, batch

    @property
    def calls_python(self) -> bool:
        """See `ElasticDataset`."""
        return self._reader.calls_python

    def sample_files(self) -> file_samples.Samples:
        """Samples this worker's copy of the input files."""
        return file_samples.read(self._reader.paths)

    def fingerprint(self) -> str:
        """Identifies the current batch; raises `StopIteration` at the end."""
        compared = self._reader.compared.select(self._window.get(self._index))
        return f"{self._reader.salt} {fingerprint_of(compared)}"

    def advance(self) -> None:
        """Moves past the current batch, whose step is committed."""
        self._index += 1
        self._window.drop_before(self._index)

    def skip(self) -> None:
        """Moves past the current batch without reading it, if possible; raises `StopIteration` at the end."""
        needs = self._reader.skipping
        is_known = self._index < self._reader.length
        if not is_known or needs == pass_order.Skipping.READ or (needs and not self._index):
            self._window.get(self._index)
        self.advance()

    @property
    def step_input(self) -> StepInput:
        """How a step receives the batches of this pass."""
        return self._reader.step_input

    def take(self, shares: Shares) -> Any:
        """Returns the current batch in the form of `step_input`; raises `StopIteration` at the end."""
        if shares != self._shares:
            self._shares, self._weights, self._preprocessed_index = (
                shares,
                tf.constant(shares.of_replicas),
                -1,
            )
        if self._reader.early is None:
            return self._window.get(self._index), self._weights
        if self._preprocessed is None or self._preprocessed_index != self._index:
            self._restart_preprocessing()
        assert self._preprocessed is not None
        self._preprocessed_index = self._index + 1
        return next(self._preprocessed.iterator)

    def with_shares(self, batch: Any, shares: Shares) -> Any:
        """Returns an iterated batch in the form of `step_input`, if the pass does not split early."""
        return batch, tf.constant(shares.of_replicas)

    def _restart_preprocessing(self) -> None:
        window, first, weights = self._window, self._index, self._weights
        if self._preprocessed is not None:
            self._preprocessed.close()
        # The pass owns the batches, so that the pipeline's threads do not keep them alive.
        self._fed = ((batch, weights) for batch in window.read_from(first))
        self._reader.feed.set_next(self._fed)
        self._preprocessed = HeldIterator(iter(self._reader.preprocessing))
        self._preprocessed.close_with(self)


class _Window:
    """The batches that have been read but not committed. Preprocessing reads it from another thread."""

    def __init__(self, source: HeldIterator):
        self._source = source
        self._reading = threading.Lock()
        self._batches: dict[int, Any] = {}
        self._num_read = self._first = 0

    def get(self, index: int) -> Any:
        if index >= self._num_read:
            with self._reading:
                while index >= self._num_read:
                    if (iterator := self._source.iterator) is None:
                        raise StopIteration
                    batch = next(iterator)
                    if self._num_read >= self._first:
                        self._batches[self._num_read] = batch
                    self._num_read += 1
        try:
            return self._batches[index]
        except KeyError:
            raise StopIteration from None  # A pipeline that has been replaced.

    def read_from(self, index: int) -> Iterator[Any]:
        while True:
            try:
                batch = self.get(index)
            except StopIteration:
                return
            yield batch
            index += 1

    def drop_before(self, index: int) -> None:
        self._first = index
        self._batches.pop(index - 1, None)


class StepInput:
    """The argument of a step's function, and its conversion to a distributed batch.

    Attributes:
        spec: The argument's specs.
        batch_size: The static size of a global batch, or None.
        batch_spec: The specs of a replica's batch.
        preprocessing_graphs: The functions that each worker applies to its own examples.
        key: Equal for inputs that can share a trace.
    """

    def __init__(self, reader: _Reader):
        is_preprocessed = reader.early is not None
        self._replica_ids, self._salt, self._is_preprocessed = (
            reader.replica_ids,
            reader.salt,
            is_preprocessed,
        )
        self._compared = reader.compared
        self.batch_size, self.batch_spec = reader.batch_size, reader.batch_spec
        functions = () if reader.early is None else reader.early.functions()
        self.preprocessing_graphs = [function.function.graph for function in functions]
        self.spec = (
            reader.preprocessing.element_spec if is_preprocessed else (reader.spec, reader.weights_spec)
        )
        self.key = repr((self.spec, self._salt, self.batch_size, self._compared.positions))

    def distribute(self, element: Any) -> Any:
        """Returns the `PerReplicaBatch` of each component."""
        if self._is_preprocessed:
            parts, summary = element
            rows, digest = summary[:-1], summary[-1]
        else:
            batch, weights = element
            parts, rows = batches.split_over_replicas(batch, self._replica_ids, weights)
            digest = self._compared.digest(batch)
        digest = batches.digest_with_rows(digest + self._salt, rows)
        return tf.nest.map_structure(
            lambda *values: None if values[0] is None else PerReplicaBatch(values, rows, digest), *parts
        )
