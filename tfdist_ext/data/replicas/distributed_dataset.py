"""What does one worker read, and how does it come out as a distributed batch?

The local pipeline yields `(sub-batches of the local replicas, rows of every replica and the digest)`. With several
workers an exchange one batch ahead tells everybody who still has data and how many rows each replica holds: a worker
that has run out goes on with empty sub-batches until the last one ends.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.contracts import BatchedDataset
from tfdist_ext.data import batches, dataset_graphs, seeding
from tfdist_ext.data.preprocessing import batch_maps, deferral, skipping
from tfdist_ext.data.replicas import early_split, file_lists, sharding_policy
from tfdist_ext.data.replicas.device_prefetch import open_iterator
from tfdist_ext.data.replicas.distributed_iterator import DistributedIterator
from tfdist_ext.data.replicas.exchanging_pipeline import (
    ExchangingPipeline,
    allows_read_ahead,
    endless,
    endless_unpadded,
    plain,
    prefetched,
)
from tfdist_ext.data.replicas.joint_padding import JointPadding
from tfdist_ext.data.replicas.own_shard import OwnShard
from tfdist_ext.data.replicas.replica_values import PerReplicaBatchSpec


@dataclasses.dataclass(frozen=True)
class OpenLocal:
    """How this worker opens a pass over its part of the data.

    Attributes:
        open_pass: Function of the pass number that returns the local pipeline.
        same_each_pass: True where the pipeline of the first pass serves all later ones.
        exchanges: True where workers must tell each other batch by batch who still has data.
        open_at: Function of a number of steps that returns the local pipeline without these
            steps, or None if that saves no preprocessing.
        splits_early: Whether batches are split before they are preprocessed.
        padding: Set if the local pipelines yield batches that the exchange must pad.
        open_alone: With `padding`, returns a complete local pipeline that needs no exchange, if there is one.
        num_rounds: See `ExchangingPipeline`.
    """

    open_pass: Callable
    same_each_pass: bool = True
    exchanges: bool = True
    open_at: Callable[[int], tf.data.Dataset | None] = lambda num_steps: None
    splits_early: bool = False
    padding: JointPadding | None = None
    open_alone: Callable[[], tf.data.Dataset] | None = None
    num_rounds: int = 1

    def __call__(self, number: int):
        """Returns the local pipeline of a pass."""
        return self.open_pass(number)


class DistributedDataset(compat.DistributedDataset, BatchedDataset):
    """The dataset of one worker, distributed over its replicas.

    Iterating it opens a new pass over the data. `sharding` says what was decided and why.

    Attributes:
        sharding: `sharding_policy.Sharding`, how rows are divided over workers.
        fetch_to_device: Whether new iterators prefetch to GPUs, in which case they cannot be saved.
        batch_size: See `DistributedIterator`.
        batches_a_pass: How many batches hold all rows once, where the dataset repeats them and that is known; else
            None.
    """

    def __init__(
        self, strategy, open_local, sharding, batch_spec, cardinality, plain=None, batches_a_pass=None
    ):
        self._strategy = strategy
        self._open_local = open_local
        self._plain = plain
        self._batch_spec = batch_spec
        self._cardinality = cardinality
        self._passes = itertools.count()
        self._local = None
        self._pipelines: list[ExchangingPipeline] = []
        self._resumed: ExchangingPipeline | None = None
        self.sharding = sharding
        self.is_one_sequence = sharding.policy in ("NONE", "DATA")
        self.fetch_to_device = False
        self.batch_size: int | None = None
        self._is_legacy = False
        self.batches_a_pass: float | None = batches_a_pass

    @property
    def element_spec(self):
        """Specs of a batch; distributed components are `PerReplicaBatchSpec`."""
        if self._plain is not None:
            return self._batch_spec
        extended = self._strategy.extended
        rows = tf.TensorSpec([self._strategy.num_replicas_in_sync], tf.int64)
        locals_ = len(extended.worker_devices)
        return tf.nest.map_structure(
            lambda spec: PerReplicaBatchSpec([spec] * locals_, rows), self._batch_spec
        )

    @property
    def batch_spec(self):
        """Structure of specs of what one replica gets."""
        return self._batch_spec

    @property
    def cardinality(self):
        """Number of global batches, or tf.data's INFINITE (-1) and UNKNOWN (-2)."""
        return self._cardinality

    @property
    def length_varies(self) -> bool:
        """Whether the number of steps depends on how the input is divided, which can change with each pass."""
        return self._strategy.num_replicas_in_sync > 1 and not self.sharding.by_rows

    @property
    def input_layout(self) -> dict[str, Any]:
        """See `SourcedDataset`."""
        splits_early = self._plain is None and self._open_local.splits_early
        num_workers = self._strategy.extended.num_workers
        readers = f"{num_workers} synchronous workers"
        return {
            "is_current": not self._is_legacy,
            "example_shards": readers if self.sharding.policy == "EXAMPLE" else None,
            "file_shards": num_workers if self.sharding.policy == "FILE" else 0,
            "slices_file_list": self.sharding.slices_file_list,
            "splits_early": splits_early,
        }

    def restore_input_layout(self, layout: Mapping[str, Any], restores_iterator: bool) -> None:
        """See `SourcedDataset`."""
        if restores_iterator:
            self.fetch_to_device = False
        may_slice = layout.get("slices_file_list", False)
        # An early split yields the same examples, but its iterator has another state.
        may_split = layout.get("splits_early", False) or not restores_iterator
        own = self.input_layout
        # Earlier releases rewrote fewer pipelines, and used up the first order of shuffles over files.
        is_legacy = (
            self.sharding.policy in ("DATA", "FILE")
            and not layout.get("is_current")
            and ("splits_early" in layout or self.sharding.policy == "FILE")
        )
        becomes_legacy = is_legacy and not self._is_legacy and bool(self.source_datasets)
        # Saved iterators have read ahead by different amounts, so restored ones would exchange the wrong shapes.
        stops_padding = restores_iterator and self._plain is None and self._open_local.padding is not None
        if becomes_legacy:
            self._is_legacy = True
            sharding_policy.skip_legacy_orders(self.source_datasets[0], self._strategy.extended)
        has_changed = (own["slices_file_list"] and not may_slice) or (own["splits_early"] and not may_split)
        if has_changed or stops_padding or (becomes_legacy and self.sharding.policy == "DATA"):
            other = from_global_dataset(
                self.source_datasets[0],
                self._strategy,
                may_slice,
                may_split,
                not restores_iterator,
                is_legacy,
            )
            self.sharding, self._open_local, self._cardinality = (
                other.sharding,
                other._open_local,
                other.cardinality,
            )
            self._local, self._pipelines = None, []

    def iterate_from(self, num_steps: int) -> Any:
        """See `SourcedDataset`."""
        if self._plain is not None:
            rest = skipping.skip_ahead(self._plain, num_steps)
            return None if rest is None else iter(rest)
        extended = self._strategy.extended
        local = self._open_local.open_at(num_steps) if self._open_local.same_each_pass else None
        answers = [b"" if local is None else b"skips"]
        if extended.num_workers > 1 and self._open_local.exchanges:
            answers = extended.process_group.all_gather_bytes(answers[0], name="input/skip")
        if not all(answers):
            return None
        if self._open_local.exchanges:
            self._resumed = self._exchanging(self._endless(local))
            return self._resumed.open(self._strategy.next_input_number(), self._open)
        iterator = self._open(prefetched(local))
        iterator.close_when_garbage()
        return iterator

    def __iter__(self):
        if not tf.executing_eagerly():
            raise RuntimeError(
                "`iter`, `enumerate` and `zip` of a distributed dataset do not work inside a tf.function. Write `for "
                "batch in dataset`, or open the iterator outside of the function and pass it in."
            )
        if self._plain is not None:
            return iter(self._plain)
        if not self._open_local.exchanges:
            iterator = self._open(self._local_pipeline())
            iterator.close_when_garbage()
            return iterator
        return self._pipeline().open(self._strategy.next_input_number(), self._open)

    def reduce(self, initial_state, reduce_func):
        """Walks one pass of the dataset inside a tf.function: what AutoGraph makes of `for batch in dataset`.

        Args:
            initial_state: Structure of tensors.
            reduce_func: Function of the state and a distributed batch that returns the next state.

        Returns:
            The state after the last batch.

        Raises:
            RuntimeError: The workers must tell each other batch by batch who has data, or each pass has an order of
                its own: such a pass is opened outside of the function.
        """
        if self._plain is not None:
            iterator, batch_of = iter(self._plain), lambda element: element
        elif self._open_local.open_alone is not None:
            with tf.init_scope():
                alone = prefetched(self._open_local.open_alone())
            iterator = iter(alone)
            batch_of = DistributedIterator(self._strategy, iterator).packed
        elif self._open_local.exchanges or not self._open_local.same_each_pass:
            raise RuntimeError(
                "This distributed dataset cannot be iterated inside a tf.function: its length is not known to all "
                "workers, or its order changes in each pass. Open its iterator outside of the function and pass it "
                "in."
            )
        else:
            iterator = iter(self._local_pipeline())
            batch_of = DistributedIterator(self._strategy, iterator).packed

        def has_value(optional, state):
            return optional.has_value()

        def advance(optional, state):
            state = reduce_func(state, batch_of(optional.get_value()))
            return iterator.get_next_as_optional(), state

        loop_variables = (iterator.get_next_as_optional(), initial_state)
        return tf.while_loop(has_value, advance, loop_variables, parallel_iterations=1)[1]

    def _open(self, local: tf.data.Dataset) -> DistributedIterator:
        extended = self._strategy.extended
        if self.fetch_to_device and extended.prefetches_to_devices:
            return DistributedIterator(
                self._strategy, open_iterator(local, extended.worker_devices), self.batch_size
            )
        return DistributedIterator(self._strategy, iter(local), self.batch_size)

    def _local_pipeline(self) -> tf.data.Dataset:
        if not self._open_local.same_each_pass:
            return prefetched(self._open_local(next(self._passes)))
        # The cached pipeline outlives the tf.function that first asks for it.
        with tf.init_scope():
            self._local = self._local or prefetched(self._open_local(0))
        return self._local

    def _pipeline(self) -> ExchangingPipeline:
        """Returns a pipeline that nobody reads: an earlier one where it serves all passes, or a new one."""
        if not self._open_local.same_each_pass:
            return self._exchanging(self._endless(self._open_local(next(self._passes))))
        if self._open_local.padding is not None and self._open_local.padding.is_cached:
            return self._caching_pipeline()
        for pipeline in self._pipelines:
            if pipeline.is_free:
                return pipeline
        # All pipelines share one dataset, so that the order of a pass depends on how many were opened before, and
        # not on which pipeline happened to be free.
        self._local = self._local or self._endless(self._open_local(0))
        self._pipelines.append(self._exchanging(self._local))
        return self._pipelines[-1]

    def _caching_pipeline(self) -> ExchangingPipeline:
        """Returns a pipeline whose cache is full on all workers, which then all skip the exchange, or a new one."""
        extended = self._strategy.extended
        recent: list[ExchangingPipeline] = dataset_graphs.remembered(
            self.source_datasets[0], id(extended), list
        )
        own = bytes(pipeline.is_cache_full for pipeline in recent)
        answers = extended.process_group.all_gather_bytes(own, name="input/cache")
        full = [pipeline for pipeline, *flags in zip(recent, *answers, strict=True) if all(flags)]
        # Keras opens a pass that it never reads right after the last step, when the cache may be about to fill.
        recent[:] = full[:1] or [*recent[-1:], self._exchanging(self._endless(self._open_local(0)))]
        return recent[-1]

    def _endless(self, local: tf.data.Dataset) -> tf.data.Dataset:
        if self._open_local.padding is not None:
            return endless_unpadded(local)
        return endless(local, self._strategy.extended)

    def _exchanging(self, elements: tf.data.Dataset) -> ExchangingPipeline:
        opening = self._open_local
        return ExchangingPipeline(elements, self._strategy.extended, opening.padding, opening.num_rounds)


def from_global_dataset(
    dataset,
    strategy,
    may_slice_file_list: bool = True,
    may_split_early: bool = True,
    may_exchange_shapes: bool = True,
    is_legacy: bool = False,
) -> DistributedDataset:
    """Distributes a dataset of global batches.

    Runs on: every worker, with the same dataset.

    Args:
        dataset: `tf.data.Dataset` batched to the global batch size. Its option
            `experimental_distribute.auto_shard_policy` chooses how rows are divided (see `sharding_policy`).
        strategy: The strategy.
        may_slice_file_list: See `sharding_policy.decide`.
        may_split_early: False to preprocess whole batches on every worker.
        may_exchange_shapes: False to do so if they are padded to their longest example.
        is_legacy: See `deferral.Rules`.

    Returns:
        A `DistributedDataset`.

    Raises:
        ValueError: The dataset is not batched, or its files cannot be divided as asked.
    """
    if not isinstance(dataset, tf.data.Dataset):
        raise ValueError(f"Argument `dataset` must be a tf.data.Dataset; received {type(dataset).__name__}.")
    extended = strategy.extended
    require_batched(dataset)
    sharding, local = sharding_policy.decide(dataset, extended, may_slice_file_list)
    cardinality = int(dataset.cardinality())
    if strategy.num_replicas_in_sync == 1:
        return DistributedDataset(strategy, None, sharding, dataset.element_spec, cardinality, plain=dataset)
    if sharding.by_rows:
        early = None
        if sharding.policy == "DATA" and may_split_early:
            early = early_split.plan(dataset, extended.process_group, may_exchange_shapes, is_legacy)
        opening = _open_shared_batches(dataset, local, strategy, early)
    else:
        local = sharding_policy.split_batches(local, extended.num_workers)
        opening = _open_own_batches(dataset, local, strategy, sharding)
        is_endless = not opening.exchanges or opening.num_rounds < 0
        cardinality = tf.data.INFINITE_CARDINALITY if is_endless else tf.data.UNKNOWN_CARDINALITY
    spec = batches.with_unknown_rows(local.element_spec)
    repeats = compat.batches_before_repeat(dataset)
    distributed = DistributedDataset(strategy, opening, sharding, spec, cardinality, batches_a_pass=repeats)
    if distributed.is_one_sequence and not _may_mix_batch_sizes(dataset):
        distributed.batch_size = batches.static_num_rows(dataset.element_spec)
    return distributed


def _open_shared_batches(
    dataset: tf.data.Dataset,
    local: tf.data.Dataset,
    strategy: tf.distribute.Strategy,
    early: deferral.Deferred | None,
) -> OpenLocal:
    """Plans the passes of a worker that reads every global batch of `local` and keeps its own examples."""
    extended = strategy.extended
    replica_ids, num_replicas = extended.local_replica_ids, strategy.num_replicas_in_sync
    reopen, same_each_pass = seeding.agreed_order(local if early is None else early.source, extended)
    if same_each_pass:
        reopen = functools.cache(reopen)  # A resumed pass shares the seed generators of the others.
    size = batches.static_num_rows(local.element_spec)
    if _may_mix_batch_sizes(dataset):
        size = None
        logging.warning(
            "This dataset combines batches of different sizes. If the components of a batch differ in size, one "
            "replica computes the whole batch and the others receive an empty one. To use all replicas, batch each "
            "component per replica in `strategy.distribute_datasets_from_function`."
        )

    @plain
    def split(*components: Any) -> tuple[Any, tf.Tensor]:
        batch = unwrapped(components, local.element_spec)
        parts, counts = batches.split_over_replicas(batch, replica_ids, num_replicas, size)
        digest = batches.digest(batch) if extended.num_workers > 1 else tf.zeros([], tf.int64)
        return parts, tf.concat([counts, [digest]], axis=0)

    pads = early is not None and early_split.pads_to_longest(early)
    is_cached = early is not None and early.is_cached

    def divide(source: tf.data.Dataset) -> tf.data.Dataset:
        if early is None:
            return _map_in_order(source, split, allows_read_ahead(dataset))
        own_part = early_split.own_examples if pads else early_split.local_pipeline
        return own_part(early, source, replica_ids, num_replicas)

    def open_pass(index: int) -> tf.data.Dataset:
        if pads or not is_cached:
            return divide(reopen(index))
        key = "cache", tuple(replica_ids), num_replicas
        return dataset_graphs.remembered(dataset, key, lambda: divide(reopen(index)).cache())

    def open_at(num_steps: int) -> tf.data.Dataset | None:
        skip = skipping.skip_ahead if early is None else skipping.skip
        rest = None if is_cached else skip(reopen(0), num_steps)
        return None if rest is None else divide(rest)

    exchanges = not _all_know_the_end(int(dataset.cardinality()), extended)
    opening = OpenLocal(open_pass, same_each_pass, exchanges, open_at, early is not None)
    if early is None or not pads:
        return opening

    def open_alone() -> tf.data.Dataset:
        return (dataset if is_cached else early.finish(reopen(0))).map(split)

    complete = functools.partial(
        early_split.complete, early, replica_ids=replica_ids, num_replicas=num_replicas
    )
    padding = JointPadding(early.join, complete, is_cached, -1 if exchanges else int(dataset.cardinality()))
    alone = open_alone if same_each_pass and not exchanges else None
    return dataclasses.replace(opening, exchanges=True, padding=padding, open_alone=alone)


def _open_own_batches(
    dataset: tf.data.Dataset,
    local: tf.data.Dataset,
    strategy: tf.distribute.Strategy,
    sharding: sharding_policy.Sharding,
) -> OpenLocal:
    """Plans the passes of a worker that divides the per-worker batches of `local` among its replicas."""
    extended = strategy.extended
    num_local, num_replicas = len(extended.local_replica_ids), strategy.num_replicas_in_sync
    size = batches.static_num_rows(local.element_spec)
    # Endless input in equal batches keeps its static shape, and no worker runs out.
    is_steady = sharding.slices_file_list and file_lists.has_equal_steps(dataset, num_replicas)
    if is_steady:
        size = (batches.static_num_rows(dataset.element_spec) or 0) // extended.num_workers

    @plain
    def split(*components: Any) -> tuple[Any, tf.Tensor]:
        batch = unwrapped(components, local.element_spec)
        parts, counts = batches.split_over_replicas(batch, tuple(range(num_local)), num_local, size)
        if is_steady:
            counts = tf.tile(counts, [extended.num_workers])
        elif num_local != num_replicas:
            slots = [[slot] for slot in extended.local_replica_ids]
            counts = tf.tensor_scatter_nd_update(tf.zeros([num_replicas], tf.int64), slots, counts)
        return parts, tf.concat([counts, tf.zeros([1], tf.int64)], axis=0)

    def divide(source: tf.data.Dataset) -> tf.data.Dataset:
        return _map_in_order(source, split, allows_read_ahead(dataset))

    if sharding.policy == "EXAMPLE":
        shard = OwnShard.of(dataset, extended)
        return OpenLocal(
            lambda _: divide(sharding_policy.split_batches(shard.open(), extended.num_workers)),
            shard.same_each_pass,
            num_rounds=shard.num_rounds,
        )

    def open_at(num_steps: int) -> tf.data.Dataset | None:
        rest = _own_batches_from(num_steps, dataset, sharding, extended)
        return None if rest is None else divide(rest)

    return OpenLocal(lambda _: divide(local), exchanges=not is_steady, open_at=open_at)


def _map_in_order(
    source: tf.data.Dataset, function: Callable[..., Any], reads_ahead: bool
) -> tf.data.Dataset:
    if not reads_ahead:
        return source.map(function)
    return source.map(function, num_parallel_calls=tf.data.AUTOTUNE, deterministic=True)


def _own_batches_from(
    num_steps: int, dataset: tf.data.Dataset, sharding: sharding_policy.Sharding, extended: Any
) -> tf.data.Dataset | None:
    """Returns a worker's batches under FILE or OFF from a step on, or None if they must be replayed."""
    deferred = deferral.defer(dataset)
    if not deferred.has_work or deferred.is_cached or early_split.why_whole_batches(deferred):
        return None
    if any(one.draws for one in deferred.functions()) or any(map(batch_maps.needs_full_size, deferred.maps)):
        return None
    raw = sharding_policy.shard_like(sharding, deferred.source, extended)
    return deferred.finish(skipping.skip(sharding_policy.split_batches(raw, extended.num_workers), num_steps))


def _may_mix_batch_sizes(dataset: tf.data.Dataset) -> bool:
    specs = tf.nest.flatten(dataset.element_spec)
    if len(specs) == 1 or all(batches.static_num_rows(spec) for spec in specs):
        return batches.has_mixed_sizes(specs)
    return batches.has_mixed_sizes(specs) or compat.zips_batch_sizes(dataset)


def _all_know_the_end(cardinality: int, extended) -> bool:
    """Returns True where the workers walk datasets of one known length: they then end together by themselves.

    The rows of each batch are counted on every worker alike; the step checks that the counts add up.
    """
    if extended.num_workers == 1:
        return True
    lengths = extended.process_group.all_gather(np.array([cardinality], np.int64), name="input/cardinality")
    return cardinality != tf.data.UNKNOWN_CARDINALITY and all(int(n[0]) == cardinality for n in lengths)


def require_batched(dataset) -> None:
    """Refuses a dataset whose elements are single rows."""
    for spec in tf.nest.flatten(dataset.element_spec):
        if isinstance(spec, tf.TensorSpec) and spec.shape.rank == 0:
            raise ValueError(
                "A dataset must be batched before it is distributed; an element has a scalar component "
                f"({spec}). Call `dataset.batch(global_batch_size)` first."
            )


def unwrapped(batch, spec):
    """Returns a batch out of the arguments that a function of `map` got."""
    return batch[0] if len(batch) == 1 and not isinstance(spec, tuple) else batch
