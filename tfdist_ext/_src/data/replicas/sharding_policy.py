"""Who reads which rows? The choice behind `tf.data`'s auto-shard policy, made once and the same everywhere.

DATA: every worker walks the whole dataset and takes its rows of each global batch. The rows and their order
are those of one device. FILE: every worker reads files of its own; each row is read once an epoch, but for the
remainder that each drops where it is told to. OFF: every worker reads everything. AUTO: DATA, unless a
checkpoint continues a run that was sharded by file.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat, task_comparison
from tfdist_ext._src.data import dataset_graphs, example_shards, messages
from tfdist_ext._src.data.replicas import file_lists, input_agreement, own_shard
from tfdist_ext._src.data.seeded_graph import SeededGraph
from tfdist_ext._src.step.inputs import batches, shard_requests
from tfdist_ext._src.step.inputs.shares import Shares

_FILE_READERS = ("TFRecordDataset", "TextLineDataset", "FixedLengthRecordDataset", "ParquetDataset")
# Steps that give the same rows, in whatever order, when each worker does them on files of its own.
_DIVISIBLE = frozenset(
    f"{name}Dataset"
    for name in (
        "Map", "ParallelMap", "Filter", "Prefetch", "Options", "Shuffle", "ShuffleAndRepeat", "Repeat", "Cache",
        "Interleave", "ParallelInterleave", "FlatMap", "Batch", "ParallelBatch", "PaddedBatch", "DenseToRagged",
        "DenseToSparseBatch", "MapAndBatch", "Unbatch", "Rebatch", "LegacyRebatch", "IgnoreErrors", "ParseExample",
        "AssertCardinality", "MaxIntraOpParallelism", "PrivateThreadPool",
    )
)  # fmt: skip
_POLICIES = tf.data.experimental.AutoShardPolicy
_keeps_order = contextvars.ContextVar("keeps_order", default=False)


@contextlib.contextmanager
def keeping_order(is_required: bool) -> Iterator[None]:
    """Ignores `shard_examples` if `is_required`, for results that are matched to their inputs by position."""
    token = _keeps_order.set(is_required)
    try:
        yield
    finally:
        _keeps_order.reset(token)


@dataclasses.dataclass(frozen=True)
class Sharding:
    """What was decided about a dataset.

    Attributes:
        policy: "DATA", "FILE", "EXAMPLE" (`shard_examples`), "OFF", "FUNCTION" or "NONE" (one worker).
        reason: One sentence.
        slices_file_list: Whether FILE is implemented by `file_lists`.
    """

    policy: str
    reason: str
    slices_file_list: bool = False

    @property
    def by_rows(self) -> bool:
        """True where each global batch is cut into the rows of all replicas."""
        return self.policy in ("DATA", "NONE")


def decide(dataset, extended, earlier: Sharding | None = None) -> tuple[Sharding, tf.data.Dataset]:
    """Chooses the policy together with the other workers.

    Runs on: every worker.

    Args:
        dataset: Dataset of global batches.
        extended: Extended object of the strategy.
        earlier: A FILE decision that AUTO repeats if it can, to continue a run.

    Returns:
        The decision, and the dataset that this worker reads.

    Raises:
        ValueError: Policy FILE was asked for and the files cannot be divided; the same on all workers.
        ConfigurationMismatchError: The workers have different files or lookup tables.
    """
    if extended.num_workers == 1:
        return Sharding("NONE", "there is one worker"), dataset
    sharding, local = _choose(dataset, extended, earlier)
    input_agreement.check_tables(dataset, extended.process_group)
    if sharding.policy != "OFF":
        readers = _file_sources(dataset, file_lists.opens_files)[0] if sharding.policy == "FILE" else []
        input_agreement.check_global_files(dataset, readers, extended.process_group)
    return sharding, local


def shard_like(sharding: Sharding, dataset: tf.data.Dataset, extended: Any) -> tf.data.Dataset:
    """Applies a decision to another pipeline over the same source."""
    if sharding.policy != "FILE":
        return dataset
    if not sharding.slices_file_list:
        return _sharded(dataset, extended)
    (reader,), _ = _file_sources(dataset, file_lists.opens_files)
    names = file_lists.names_of(reader)
    assert names is not None
    return file_lists.shard(dataset, names, extended.num_workers, extended.worker_index)


def _choose(dataset, extended, earlier: Sharding | None) -> tuple[Sharding, tf.data.Dataset]:
    policy = dataset.options().experimental_distribute.auto_shard_policy
    is_leader = messages.is_leader(extended.process_group)
    if policy == _POLICIES.OFF:
        return Sharding("OFF", "the dataset's auto_shard_policy is OFF: every worker reads all rows"), dataset
    if policy != _POLICIES.FILE and shard_requests.is_requested(dataset) and not _keeps_order.get():
        problem: str | None = example_shards.ELASTIC
        if not extended.may_resize:
            problem = _first_problem(own_shard.why_indivisible(dataset), extended)
        if problem is None:
            return Sharding("EXAMPLE", "the dataset has `shard_examples`"), dataset
        if is_leader:
            example_shards.report_refusal(problem)
    if policy == _POLICIES.FILE:
        return _by_file(dataset, extended)
    if policy == _POLICIES.AUTO and earlier is not None and not extended.may_resize:
        divide = _slice_file_list if earlier.slices_file_list else _shard_by_file
        sharded, problem = divide(dataset, extended, policy)
        if _first_problem(problem, extended) is None:
            return earlier, sharded
    return Sharding("DATA", f"the dataset's auto_shard_policy is {policy.name}"), dataset


def _by_file(dataset: tf.data.Dataset, extended: Any) -> tuple[Sharding, tf.data.Dataset]:
    for divide in (_shard_by_file, _slice_file_list):
        sharded, problem = divide(dataset, extended, _POLICIES.FILE)
        if (problem := _first_problem(problem, extended)) is None:
            return Sharding(
                "FILE", "the dataset's auto_shard_policy is FILE", divide is _slice_file_list
            ), sharded
    raise ValueError(
        f"auto_shard_policy=FILE cannot divide this dataset over {extended.num_workers} workers: {problem}. "
        "Provide at least one file per worker and avoid transformations that need the whole dataset, or set "
        "auto_shard_policy to DATA."
    )


def _shard_by_file(dataset, extended, policy):
    sources, steps = _file_sources(dataset)
    if not sources:
        return None, "the source is not files"
    for step in steps:
        problem = _why_indivisible(step, policy)
        if problem is not None:
            return None, problem
    try:
        sharded = _sharded(dataset, extended)
        for source in sources:
            # Too few files are reported when the first element is read; here that is one record, not a batch.
            # The copy has its own seed generators, because opening a shuffle uses up the order of a pass.
            copy = SeededGraph(dataset_graphs.graph_of(source), 0).open(0, source.element_spec)
            next(iter(_sharded(copy, extended)), None)
        return sharded, None
    except (tf.errors.OpError, ValueError) as error:
        message = error.message if isinstance(error, tf.errors.OpError) else str(error)
        return None, message.split("}} ")[-1].split(". ")[0].strip().rstrip(".").split("\n")[0]


def skip_legacy_orders(dataset: tf.data.Dataset, extended: Any) -> None:
    """Opens the shuffles of a pipeline as often as earlier releases did while they chose its policy."""
    policy = dataset.options().experimental_distribute.auto_shard_policy
    if extended.num_workers == 1 or policy not in (_POLICIES.AUTO, _POLICIES.FILE) or extended.may_resize:
        return
    sources, steps = _file_sources(dataset)
    if sources and not any(_why_indivisible(step, policy) for step in steps):
        with contextlib.suppress(tf.errors.OpError, ValueError):
            iter(_sharded(dataset, extended))
            for source in sources:
                next(iter(_sharded(source, extended)), None)


def _slice_file_list(dataset: tf.data.Dataset, extended: Any, policy: Any) -> tuple[Any, str | None]:
    readers, steps = _file_sources(dataset, file_lists.opens_files)
    if not readers:
        return None, "the source is not files"
    num_replicas = extended.num_workers * len(extended.local_replica_ids)
    for step in steps:
        has_no_remainder = file_lists.has_equal_steps(step, num_replicas)
        if problem := _why_indivisible(step, _POLICIES.FILE if has_no_remainder else policy):
            return None, problem
        name = compat.dataset_type_name(step).removeprefix("_")
        if name in ("CacheDataset", "AssertCardinalityDataset"):
            return None, f"{messages.stage(name)} refers to the examples of all files"
    names = file_lists.names_of(readers[0])
    if names is None:
        return None, "the file names are not a constant list"
    try:
        return file_lists.shard(dataset, names, extended.num_workers, extended.worker_index), None
    except (tf.errors.OpError, ValueError) as error:
        return None, str(error).splitlines()[0]


def _sharded(dataset, extended) -> tf.data.Dataset:
    if not any(compat.dataset_type_name(node) == "CacheDataset" for node in compat.dataset_nodes(dataset)):
        return _auto_sharded(dataset, compat.dataset_variant(dataset), extended)

    def with_own_cache() -> tf.data.Dataset:
        graph = dataset_graphs.graph_of(dataset).SerializeToString()
        return _auto_sharded(dataset, compat.dataset_from_graph(graph), extended)

    key = "files", extended.num_workers, extended.worker_index
    return dataset_graphs.remembered(dataset, key, with_own_cache)


def _auto_sharded(dataset: tf.data.Dataset, variant: tf.Tensor, extended: Any) -> tf.data.Dataset:
    specs = tf.nest.flatten(dataset.element_spec, expand_composites=True)
    variant = compat.auto_shard_dataset(
        variant,
        num_workers=extended.num_workers,
        index=extended.worker_index,
        auto_shard_policy=_POLICIES.FILE.value,
        num_replicas=extended.num_workers,
        output_types=[spec.dtype for spec in specs],
        output_shapes=[spec.shape for spec in specs],
    )
    return compat.VariantDataset(variant, dataset.element_spec)


def _first_problem(problem, extended) -> str | None:
    answers = task_comparison.gather(extended.process_group, problem, name="input/sharding")
    if len(set(answers)) == 1:
        return problem
    for task, answer in zip(extended.process_group.task_names, answers, strict=True):
        if answer is not None:
            return f"{answer} (on {task})"
    return None


def _why_indivisible(step, policy) -> str | None:
    """Says why a step gives other rows when each worker does it on files of its own; None where it does not."""
    name = compat.dataset_type_name(step).removeprefix("_")
    if name not in _DIVISIBLE:
        return f"{messages.stage(name)} yields different examples when it sees only some of the files"
    if compat.drops_remainder(step) and policy != _POLICIES.FILE:
        return f"{messages.stage(name)} would drop a remainder on each worker"
    if compat.cache_file(step):
        return f"{messages.stage(name)} caches examples in a file, which another worker might read"
    return None


def _file_sources(dataset, is_other_reader: Callable[[Any], bool] = lambda _: False) -> tuple[list, list]:
    """Returns the datasets that open files, or whose functions do, and all steps that read from these."""
    sources, steps, pending, seen = [], [], [dataset], set()
    while pending:
        node = pending.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        functions = compat.dataset_functions(node)
        if (
            is_other_reader(node)
            or any(reader in compat.dataset_type_name(node) for reader in _FILE_READERS)
            or any(
                op.type.startswith(_FILE_READERS)
                for function in functions
                for op in function.graph.get_operations()
            )
        ):
            sources.append(node)
        else:
            steps.append(node)
            pending.extend(compat.dataset_inputs(node))
    return sources, steps


def split_batches(dataset, num_parts: int):
    """Cuts each global batch into `num_parts` batches of consecutive rows, as one worker's share of a step.

    Args:
        dataset: Dataset of global batches.
        num_parts: Number of workers.

    Returns:
        Dataset of worker batches; every row once, in order.
    """
    spec = dataset.element_spec

    @tf.autograph.experimental.do_not_convert
    def cut(*batch):
        batch = batch[0] if len(batch) == 1 and not isinstance(spec, tuple) else batch
        rows = batches.common_num_rows(batch, "Set the dataset's auto_shard_policy to DATA.")
        counts = batches.rows_by_shares(rows, Shares.even(num_parts))
        starts = tf.cumsum(counts, exclusive=True)

        @tf.autograph.experimental.do_not_convert
        def part(index):
            return batches.slice_rows(batch, starts[index], counts[index])

        return tf.data.Dataset.range(tf.minimum(rows, num_parts)).map(part)

    return dataset.flat_map(cut)
