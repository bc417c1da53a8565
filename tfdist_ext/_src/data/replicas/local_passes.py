"""Builds the pipeline from which one worker reads the batches of its replicas."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data import augmentation, dataset_graphs, messages, seeding
from tfdist_ext._src.data.preprocessing import batch_maps, deferral, skipping
from tfdist_ext._src.data.replicas import early_split, file_lists, sharding_policy, whole_batches
from tfdist_ext._src.data.replicas.divisions import Division, EvenDivision, LiveDivision, LiveShares
from tfdist_ext._src.data.replicas.exchanging_pipeline import allows_read_ahead, plain
from tfdist_ext._src.data.replicas.joint_padding import JointPadding
from tfdist_ext._src.data.replicas.own_shard import OwnShard
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.inputs.shares import Shares

_LENGTH = "length"
_CACHES = "each worker caches its own preprocessed examples"
_PADS = "`padded_batch` pads examples that the workers preprocess separately"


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
        find_whole: See `whole_batches.find`.
        division: Divides global batches. None if the worker reads only its own examples.
        following: Returns the same passes under shares that can change, or None if its examples are fixed.
        why_even: The reason for that.
    """

    open_pass: Callable[[int], tf.data.Dataset]
    same_each_pass: bool = True
    exchanges: bool = True
    open_at: Callable[[int], tf.data.Dataset | None] = lambda num_steps: None
    splits_early: bool = False
    padding: JointPadding | None = None
    open_alone: Callable[[], tf.data.Dataset] | None = None
    num_rounds: int = 1
    find_whole: Callable[[], whole_batches.WholeBatches | None] = lambda: None
    division: Division | None = None
    following: Callable[[LiveShares], OpenLocal] | None = None
    why_even: str = "each worker reads its own examples"

    def __call__(self, number: int) -> tf.data.Dataset:
        """Returns the local pipeline of a pass."""
        return self.open_pass(number)


def declare_length(dataset: tf.data.Dataset, length: int) -> None:
    """Records a length that TensorFlow cannot infer. `assert_cardinality` would change what checkpoints describe."""
    dataset_graphs.remembered(dataset, _LENGTH, lambda: length)


def _static_size(dataset: tf.data.Dataset, local: tf.data.Dataset, extended: Any) -> int | None:
    if not may_mix_batch_sizes(dataset):
        return batches.static_num_rows(local.element_spec)
    if messages.is_leader(extended.process_group):
        messages.warn_once(
            "This dataset combines batches of different sizes. If the components of a batch differ in size, one "
            "replica computes the whole batch and the others receive an empty one. To use all replicas, batch "
            "each component per replica in `strategy.distribute_datasets_from_function`."
        )
    return None


def of_shared_batches(
    dataset: tf.data.Dataset,
    local: tf.data.Dataset,
    strategy: tf.distribute.Strategy,
    early: deferral.Deferred | None,
) -> OpenLocal:
    """Plans the passes of a worker that reads every global batch of `local` and keeps its own examples."""
    extended = strategy.extended
    replica_ids, num_replicas = extended.local_replica_ids, strategy.num_replicas_in_sync
    shared, compared = local if early is None else early.source, augmentation.Comparison()
    if extended.num_workers > 1:
        compared = augmentation.comparison(shared, extended.process_group)
    reopen, same_each_pass = seeding.agreed_order(shared, extended, same_draws=not compared.positions)
    if same_each_pass:
        reopen = functools.cache(reopen)  # A resumed pass shares the seed generators of the others.
    size = _static_size(dataset, local, extended)
    of_results = compared
    if early is not None:  # Only `open_alone` splits preprocessed batches.
        of_results = augmentation.comparison(local) if compared.positions else augmentation.Comparison()

    def splitting(division: Division) -> Callable[..., Any]:
        @plain
        def split(*components: Any) -> tuple[Any, tf.Tensor]:
            batch = unwrapped(components, local.element_spec)
            digest = of_results.digest(batch) if extended.num_workers > 1 else tf.zeros([], tf.int64)
            return division.split(batch, digest, size)

        return split

    even = EvenDivision(replica_ids, num_replicas)
    pads = early is not None and early_split.pads_to_longest(early)
    is_cached = early is not None and early.is_cached

    def divide(division: Division, source: tf.data.Dataset) -> tf.data.Dataset:
        if early is None:
            return _map_in_order(source, splitting(division), allows_read_ahead(dataset))
        if pads:
            return early_split.own_examples(early, source, replica_ids, even.shares, compared)
        return division.preprocess(early, source, compared)

    def open_pass(division: Division, index: int) -> tf.data.Dataset:
        if pads or not is_cached:
            return divide(division, reopen(index))
        key = "cache", tuple(replica_ids), num_replicas
        return dataset_graphs.remembered(dataset, key, lambda: divide(division, reopen(index)).cache())

    def open_at(division: Division, num_steps: int) -> tf.data.Dataset | None:
        skip = skipping.skip_ahead if early is None else skipping.skip
        rest = None if is_cached else skip(reopen(0), num_steps)
        return None if rest is None else divide(division, rest)

    def find_whole() -> whole_batches.WholeBatches | None:
        if not same_each_pass or compared.positions:
            return None
        return whole_batches.find(dataset, reopen(0), early, extended.num_workers)

    length = dataset_graphs.remembered(dataset, _LENGTH, lambda: int(dataset.cardinality()))
    exchanges = not _all_know_the_end(length, extended)

    def under(division: Division) -> OpenLocal:
        first, later = functools.partial(open_pass, division), functools.partial(open_at, division)
        return OpenLocal(
            first,
            same_each_pass,
            exchanges,
            later,
            early is not None,
            find_whole=find_whole,
            division=division,
        )

    if early is None or not (pads or is_cached):
        return dataclasses.replace(
            under(even), following=lambda live: under(LiveDivision(replica_ids, live, early, compared))
        )
    opening = dataclasses.replace(under(even), why_even=_PADS if pads else _CACHES)
    if not pads:
        return opening

    def open_alone() -> tf.data.Dataset:
        return (dataset if is_cached else early.finish(reopen(0))).map(splitting(even))

    complete = functools.partial(early_split.complete, early, replica_ids=replica_ids, shares=even.shares)
    padding = JointPadding(early.join, complete, is_cached, -1 if exchanges else length)
    alone = open_alone if same_each_pass and not exchanges else None
    return dataclasses.replace(opening, exchanges=True, padding=padding, open_alone=alone)


def of_own_batches(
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
        parts, counts = batches.split_over_replicas(batch, range(num_local), Shares.even(num_local), size)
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
            why_even="`shard_examples` gives each worker its own examples",
        )

    def open_at(num_steps: int) -> tf.data.Dataset | None:
        rest = _own_batches_from(num_steps, dataset, sharding, extended)
        return None if rest is None else divide(rest)

    reopen, same_each_pass = seeding.own_order(local, copied_from=dataset)
    why_even = f"each worker reads its own examples under the auto_shard_policy {sharding.policy}"
    return OpenLocal(
        lambda number: divide(reopen(number)), same_each_pass, not is_steady, open_at, why_even=why_even
    )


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


def may_mix_batch_sizes(dataset: tf.data.Dataset) -> bool:
    """Returns whether the components of a batch can have different numbers of examples."""
    specs = tf.nest.flatten(dataset.element_spec)
    if len(specs) == 1 or all(batches.static_num_rows(spec) for spec in specs):
        return batches.has_mixed_sizes(specs)
    return batches.has_mixed_sizes(specs) or compat.zips_batch_sizes(dataset)


def _all_know_the_end(cardinality: int, extended: Any) -> bool:
    """Returns True where the workers walk datasets of one known length: they then end together by themselves.

    The rows of each batch are counted on every worker alike; the step checks that the counts add up.
    """
    if extended.num_workers == 1:
        return True
    lengths = extended.process_group.all_gather(np.array([cardinality], np.int64), name="input/cardinality")
    return cardinality != tf.data.UNKNOWN_CARDINALITY and all(int(n[0]) == cardinality for n in lengths)


def unwrapped(batch: Any, spec: Any) -> Any:
    """Returns a batch out of the arguments that a function of `map` got."""
    return batch[0] if len(batch) == 1 and not isinstance(spec, tuple) else batch
