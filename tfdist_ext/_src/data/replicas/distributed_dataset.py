"""What does one worker read, and how does it come out as a distributed batch?

The local pipeline yields `(sub-batches of the local replicas, rows of every replica and the digest)`. With several
workers an exchange one batch ahead tells everybody who still has data and how many rows each replica holds: a worker
that has run out goes on with empty sub-batches until the last one ends.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Mapping
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat, task_comparison
from tfdist_ext._src.base.contracts import BatchedDataset, position_of
from tfdist_ext._src.data import dataset_graphs, messages, seeding
from tfdist_ext._src.data.preprocessing import costs, skipping
from tfdist_ext._src.data.replicas import early_split, local_passes, sharding_policy
from tfdist_ext._src.data.replicas.device_prefetch import open_iterator
from tfdist_ext._src.data.replicas.distributed_iterator import DistributedIterator
from tfdist_ext._src.data.replicas.divisions import LiveShares
from tfdist_ext._src.data.replicas.exchanging_pipeline import (
    ExchangingPipeline,
    endless,
    endless_unpadded,
    prefetched,
)
from tfdist_ext._src.data.replicas.replica_values import PerReplicaBatchSpec
from tfdist_ext._src.data.replicas.whole_batches import WholeBatches, WholePass
from tfdist_ext._src.step.inputs import batches

SAVES_ITERATOR = "checkpoints contain the state of the iterator"
_SHARED = (
    "Assign",
    "Cache",
    "Generator",
    "Insert",
    "Iterator",
    "PyFunc",
    "Rng",
    "Scatter",
    "Snapshot",
    "Variant",
)
_ORDERLESS = frozenset(
    f"_{name}Dataset"
    for name in (
        "Batch",
        "Map",
        "Options",
        "ParallelMap",
        "Prefetch",
        "Range",
        "Skip",
        "Take",
        "TensorSlice",
        "Zip",
    )
)


class DistributedDataset(compat.DistributedDataset, BatchedDataset):
    """The dataset of one worker, distributed over its replicas.

    Iterating it opens a new pass over the data. `sharding` says what was decided and why.

    Attributes:
        sharding: `sharding_policy.Sharding`, how rows are divided over workers.
        fetch_to_device: Whether new iterators prefetch to GPUs, in which case they cannot be saved.
        batch_size: See `DistributedIterator`.
        batches_a_pass: How many batches hold all rows once, where the dataset repeats them and that is known; else
            None.
        undivided: What new passes read instead of the local pipeline, or None. All workers must set it alike.
        live_shares: The argument of `follow`.
    """

    def __init__(
        self, strategy, open_local, sharding, batch_spec, cardinality, plain=None, batches_a_pass=None
    ):
        self._strategy = strategy
        self._open_local = self._open_evenly = open_local
        self.live_shares: LiveShares | None = None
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
        self.undivided: WholeBatches | None = None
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

    @functools.cached_property
    def _shares_state(self) -> bool:
        return passes_share_state(*self.source_datasets)

    @functools.cached_property
    def counts_passes(self) -> bool:
        """Whether opening a pass can have an effect, such as another order for the next one."""
        stages = [stage for source in self.source_datasets for stage in compat.dataset_nodes(source)]
        has_orders = any(
            compat.dataset_type_name(one) not in _ORDERLESS or position_of(one) for one in stages
        )
        return (
            has_orders or self._shares_state or self._plain is not None or not self._open_local.same_each_pass
        )

    def follow(self, live: LiveShares | None) -> None:
        """Divides the batches of new passes by `live` instead of evenly, or tells it why that is impossible."""
        self.live_shares, self._open_local = live, self._open_evenly
        self._local, self._pipelines = None, []
        if live is not None and self._open_evenly.following is None:
            live.keep_even(self._open_evenly.why_even)
        if live is not None and live.why_even is None:
            self._open_local = self._open_evenly.following(live)

    def find_whole_batches(self) -> WholeBatches | None:
        """Returns a value for `undivided`."""
        return None if self._plain is not None else self._open_local.find_whole()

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
            if self.live_shares is not None:
                self.live_shares.keep_even(SAVES_ITERATOR)
                self.follow(self.live_shares)
        self._continue_by_file(layout)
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
        has_changed = own["splits_early"] and not may_split
        if has_changed or stops_padding or (becomes_legacy and self.sharding.policy == "DATA"):
            source = self.source_datasets[0]
            self._read_like(
                from_global_dataset(source, self._strategy, None, may_split, not restores_iterator, is_legacy)
            )

    def _continue_by_file(self, layout: Mapping[str, Any]) -> None:
        """Keeps the order of a run that was sharded by file, which was the default for files before 0.7.0."""
        extended = self._strategy.extended
        # Release 0.1.0 saved no layout.
        was_by_file = layout.get("file_shards") == extended.num_workers or layout.keys() == {"legacy_order"}
        if not was_by_file or self.sharding.policy != "DATA" or not self.source_datasets:
            return
        earlier = sharding_policy.Sharding(
            "FILE", "the checkpoint was sharded by file", bool(layout.get("slices_file_list"))
        )
        other = from_global_dataset(self.source_datasets[0], self._strategy, earlier)
        if other.sharding is earlier:
            self._read_like(other)
            if messages.is_leader(extended.process_group):
                messages.warn_once(
                    "The resumed `fit` shards its input by file, as it did when the checkpoint was saved. New runs "
                    "keep the order of one device, unless the dataset's `auto_shard_policy` is `FILE`."
                )

    def _read_like(self, other: DistributedDataset) -> None:
        self.sharding, self._open_evenly, self._cardinality = (
            other.sharding,
            other._open_evenly,
            other.cardinality,
        )
        self.is_one_sequence, self.batch_size = other.is_one_sequence, other.batch_size
        self.follow(self.live_shares)

    def iterate_from(self, num_steps: int) -> Any:
        """See `SourcedDataset`."""
        if self._plain is not None:
            rest = skipping.skip_ahead(self._plain, num_steps)
            return None if rest is None else iter(rest)
        extended = self._strategy.extended
        local = self._open_local.open_at(num_steps) if self._open_local.same_each_pass else None
        skips = local is not None
        if extended.num_workers > 1 and self._open_local.exchanges:
            skips = task_comparison.is_true_everywhere(extended.process_group, skips, name="input/skip")
        if not skips:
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
        if self.undivided is not None:
            return WholePass(self.undivided.dataset, self._shares_state)
        if not self._open_local.exchanges:
            iterator = self._open(self._local_pipeline())
            iterator.close_when_garbage().shares_state = self._shares_state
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
        extended, division = self._strategy.extended, self._open_local.division
        local = local if division is None else division.finish(local)
        may_read_ahead = division is None or division.is_constant
        if self.fetch_to_device and extended.prefetches_to_devices and may_read_ahead:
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
        goes_on = opening.division is not None and opening.division.keeps_batch
        return ExchangingPipeline(
            elements, self._strategy.extended, opening.padding, opening.num_rounds, goes_on
        )


def from_global_dataset(
    dataset,
    strategy,
    earlier: sharding_policy.Sharding | None = None,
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
        earlier: See `sharding_policy.decide`.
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
    sharding, local = sharding_policy.decide(dataset, extended, earlier)
    cardinality = int(dataset.cardinality())
    if strategy.num_replicas_in_sync == 1:
        plain = seeding.reseeding(dataset)
        return DistributedDataset(strategy, None, sharding, dataset.element_spec, cardinality, plain=plain)
    if sharding.by_rows:
        early = None
        if sharding.policy == "DATA" and may_split_early:
            early = early_split.plan(dataset, extended.process_group, may_exchange_shapes, is_legacy)
        opening = local_passes.of_shared_batches(dataset, local, strategy, early)
    else:
        local = sharding_policy.split_batches(local, extended.num_workers)
        opening = local_passes.of_own_batches(dataset, local, strategy, sharding)
        is_endless = not opening.exchanges or opening.num_rounds < 0
        cardinality = tf.data.INFINITE_CARDINALITY if is_endless else tf.data.UNKNOWN_CARDINALITY
    spec = batches.with_unknown_rows(local.element_spec)
    repeats = compat.batches_before_repeat(dataset)
    distributed = DistributedDataset(strategy, opening, sharding, spec, cardinality, batches_a_pass=repeats)
    if distributed.is_one_sequence and not local_passes.may_mix_batch_sizes(dataset):
        distributed.batch_size = batches.static_num_rows(dataset.element_spec)
    return distributed


def passes_share_state(*sources: tf.data.Dataset, apart_from: str = "") -> bool:
    """Returns whether passes over these datasets may share Python objects, variables or a cache, except one kind."""
    stages = [stage for source in sources for stage in compat.dataset_nodes(source)]
    kinds = {kind for one in stages for kind in (compat.dataset_type_name(one), *costs.operation_types(one))}
    return not stages or any(part in kind for kind in kinds for part in _SHARED if part != apart_from)


def require_batched(dataset) -> None:
    """Refuses a dataset whose elements are single rows."""
    for spec in tf.nest.flatten(dataset.element_spec):
        if isinstance(spec, tf.TensorSpec) and spec.shape.rank == 0:
            raise ValueError(
                "A dataset must be batched before it is distributed; an element has a scalar component "
                f"({spec}). Call `dataset.batch(global_batch_size)` first."
            )
