"""Checks that the input pipelines of all workers use the same files and lookup tables.

File sharding assigns files by position, so different lists would skip some examples and repeat others.
"""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat, errors, task_comparison
from tfdist_ext._src.base.contracts import IndexedSource
from tfdist_ext._src.base.task_comparison import Group
from tfdist_ext._src.data import file_samples, graph_fingerprints, messages
from tfdist_ext._src.step.inputs import fingerprints, generated_seed

_MAX_COMPUTED_NAMES = 100_000
_NUM_COMPARED_NAMES = 32
_KEEP_NAMES = ("_ShuffleDataset", "_RepeatDataset", "_PrefetchDataset", "_OptionsDataset")
_FILES_REMEDY = (
    "Examples would be skipped or repeated. Pass the same sorted, unsharded list of files on every worker, or "
    "assign files to workers in `strategy.distribute_datasets_from_function`."
)
_NOT_COMPARED = (
    "%s are not compared across workers. If they differ, examples are skipped or repeated. Pass the same sorted list "
    "of files on every worker."
)


def check_global_files(dataset: tf.data.Dataset, readers: list[tf.data.Dataset], group: Group) -> None:
    """Compares the files of a dataset that the strategy divides among the workers.

    Args:
        dataset: Dataset of global batches.
        readers: The steps of `dataset` that are sharded by file, if any.
        group: The workers, all of which must call this function.

    Raises:
        ConfigurationMismatchError: The files, their order or their contents differ.
    """
    names, shards = [], []
    if compat.reads_files(dataset):
        names = compat.source_strings(dataset)
        shards = [f"shard({count}, {index})" for _, count, index in compat.shard_steps(dataset)]
    _require_equal(group, "use of `shard`", ", ".join(shards) or "absent", "input_files", _FILES_REMEDY)
    for reader in readers:
        for source in compat.reader_inputs(reader):
            names += _computed_names(source, group)
    _check_names(names, dataset, group)


def check_sharded_files(dataset: tf.data.Dataset, num_pipelines: int, group: Group) -> None:
    """Compares the file lists that a dataset function divides among all input pipelines with `shard`."""
    _check_names(file_samples.sharded_lists(dataset, num_pipelines), dataset, group)
    sources = [node.indexed_rows for node in compat.dataset_nodes(dataset) if isinstance(node, IndexedSource)]
    files = ", ".join(f"{rows.files:016x}" for rows in sources if rows.num_shards == num_pipelines)
    _require_equal(group, "fingerprint of the Parquet files", files or "absent", "input_files", _FILES_REMEDY)


def check_orders_before_shards(
    datasets: Sequence[tf.data.Dataset], num_pipelines: int, group: Group | None
) -> None:
    """Checks that the input pipelines of a dataset function all divide the same sequence with `shard`.

    Args:
        datasets: The pipelines of this worker.
        num_pipelines: The number of pipelines on all workers.
        group: The workers, all of which must call this function; None for one.

    Raises:
        ValueError: The order before a `shard` is random, or has different seeds.
    """
    first, *others = _of_all([_orders_before_shards(one, num_pipelines) for one in datasets], group)
    if others and (None in first or any(orders != first for orders in others)):
        raise ValueError(
            "The dataset function calls `shard` on a sequence that has another order in each input pipeline, so "
            "examples would be skipped and repeated. Call `shard` before any `shuffle` or nondeterministic stage, or "
            "pass the same `seed` everywhere. `list_files` shuffles unless you pass `shuffle=False`."
        )


def _of_all(own: list[Any], group: Group | None) -> list[Any]:
    """Returns a value for each input pipeline, given those of this worker."""
    gathered = [own] if group is None else task_comparison.gather(group, own, name="input/orders")
    return [value for of_worker in gathered for value in of_worker]


def _orders_before_shards(dataset: tf.data.Dataset, num_pipelines: int) -> list[list[int] | None]:
    shards = [shard for shard, count, _ in compat.shard_steps(dataset) if count == num_pipelines]
    return [order for shard in shards for order in _orders_before(shard)]


def _orders_before(last: tf.data.Dataset) -> list[list[int] | None]:
    """Returns the seeds of each shuffle up to a stage, and None for each order that is not reproducible."""
    orders: list[list[int] | None] = [None] * len(compat.unordered_steps(last))
    for stage in compat.dataset_nodes(last, compat.reader_inputs):
        settings = compat.dataset_settings(stage)
        if "seed" in settings and settings.get("buffer_size") != 1:
            seeds = [int(settings[name]) for name in ("seed", "seed2") if name in settings]
            orders.append(seeds if any(seeds) else None)
    return orders


def check_orders_before_selections(datasets: Sequence[tf.data.Dataset], group: Group | None) -> None:
    """Like `check_orders_before_shards`, for `skip` and `take`, and for `filter` after `enumerate`."""
    found = [one for one in _of_all(list(map(_selection_by_position, datasets)), group) if one]
    for one, other in itertools.combinations(found, 2):
        is_divided = one["source"] == other["source"] and one["selectors"] != other["selectors"]
        has_offset = one["has_offset"] or other["has_offset"]
        if is_divided and has_offset and (None in one["orders"] or one["orders"] != other["orders"]):
            raise ValueError(
                "The dataset function divides a sequence by position, with `skip`, `take` or `filter`, but it has "
                "another order in each input pipeline, so examples would be skipped and repeated. Divide it before "
                "any `shuffle` or nondeterministic stage, or pass the same `seed` everywhere."
            )


def _selection_by_position(dataset: tf.data.Dataset) -> dict[str, Any] | None:
    """Describes the stages that select examples of one shuffled pass by their position; None if there are none."""
    selectors = []
    earlier: list[tf.data.Dataset] = []
    orders: list[list[int] | None] = []
    for stage in compat.dataset_nodes(dataset, compat.reader_inputs):
        if (name := compat.dataset_type_name(stage)) not in (
            "_SkipDataset",
            "_TakeDataset",
            "_FilterDataset",
        ):
            continue
        stages = list(compat.dataset_nodes(stage, compat.reader_inputs))
        names = set(map(compat.dataset_type_name, stages))
        # `enumerate` hides its range in a variant.
        is_counted = "_ZipDataset" in names and not names.isdisjoint(["_RangeDataset", "_VariantDataset"])
        is_positional = name != "_FilterDataset" or is_counted
        if is_positional and "_RepeatDataset" not in names and (before := _orders_before(stage)):
            selectors.append([name, compat.dataset_settings(stage), _code_of(stage)])
            earlier, orders = earlier or stages, orders or before
    if not selectors:
        return None
    parts = _describe([stage for stage in earlier if not _orders_before(stage)])
    parts += [f"shard {index}" for _, _, index in compat.shard_steps(earlier[0])]
    has_offset = any(name != "_TakeDataset" for name, *_ in selectors)
    return {"source": parts, "selectors": selectors, "orders": orders, "has_offset": has_offset}


def check_generated_orders(datasets: Sequence[tf.data.Dataset], group: Group | None) -> None:
    """Checks that the input pipelines of a dataset function do not rely on unseeded shuffles to differ.

    Raises:
        ValueError: They are all the same, because the seed that `train` has generated is shared.
    """
    first, *others = _of_all(list(map(_of_generated_order, datasets)), group)
    if first and others and all(other == first for other in others):
        raise ValueError(
            "The dataset function returns the same batches on every worker, because the workers of a script share "
            "one seed. Divide the examples with `dataset.shard(context.num_input_pipelines, "
            "context.input_pipeline_id)`, or pass the dataset itself to `fit`."
        )


def _of_generated_order(dataset: tf.data.Dataset) -> str | None:
    """Returns a fingerprint of a pipeline that shuffles with the generated seed, and runs no Python code."""
    if not generated_seed.is_in_force() or compat.shard_steps(dataset):
        return None
    stages = list(compat.dataset_nodes(dataset, compat.reader_inputs))
    if all(compat.dataset_settings(stage).get("seed") != compat.global_seed() for stage in stages):
        return None
    graphs = (function.graph for stage in stages for function in compat.dataset_functions(stage))
    if any("PyFunc" in node.op for graph in graphs for node in graph_fingerprints.nodes_of(graph)):
        return None
    return fingerprints.of_bytes(" ".join(_describe(stages)).encode())


def _describe(stages: Sequence[tf.data.Dataset]) -> list[str]:
    parts = []
    for stage in stages:
        parts += [repr(compat.dataset_settings(stage)), *_code_of(stage)]
        parts += map(fingerprints.of_tensor, compat.source_tensors(stage))
    return parts


def _code_of(stage: tf.data.Dataset) -> list[str]:
    parts = []
    for function in compat.dataset_functions(stage):
        parts += graph_fingerprints.of_nodes(graph_fingerprints.nodes_of(function.graph))
        parts += [fingerprints.of_tensor(one) for one in function.captured_inputs if one.dtype.is_integer]
    return [fingerprints.of_bytes(" ".join(parts).encode())]


def check_sliced_files(datasets: Sequence[tf.data.Dataset], group: Group | None) -> None:
    """Checks that lists of files that a dataset function has divided in Python do not partly overlap.

    One common file is accepted, because it may pad a list to the length of the others.

    Raises:
        ValueError: They do.
    """
    lists = list(map(_file_names, datasets))
    chosen = [random.Random(0).sample(sorted(names), min(len(names), _NUM_COMPARED_NAMES)) for names in lists]
    of_others = _of_all([[_sample_of(name) for name in names] for names in chosen], group)
    common = []
    for names, samples in itertools.product(lists, of_others):
        shared = [sample for sample in samples if os.fsencode(sample[0]) in names and len(sample) > 1]
        if len(shared) > 1 and any(os.fsencode(one[0]) not in names for one in samples):
            # Hosts may keep their own shards under the same names.
            own = _sample_of(os.fsencode(shared[0][0]))
            common += [own[0]] if len(own) > 1 and file_samples.agree(own, shared[0]) else []
    if common := _of_all(common[:1], group):
        raise ValueError(
            f"The dataset function gives some files, such as `{common[0]}`, to several input pipelines and others "
            "to one, so examples would be repeated or skipped. Sort the list before you slice it, and shuffle it "
            "afterwards."
        )


def _file_names(dataset: tf.data.Dataset) -> set[bytes]:
    """Returns the names in a pipeline's only list of files, unless it is divided by `shard`."""
    lists = (
        compat.source_strings(dataset)
        if compat.reads_files(dataset) and not compat.shard_steps(dataset)
        else []
    )
    return set(tf.reshape(lists[0], [-1]).numpy()) if len(lists) == 1 else set()


def _sample_of(name: bytes) -> list[Any]:
    return [os.fsdecode(name), *(file_samples.sample(os.fsdecode(name)) or ())]


def describe_tables(dataset: tf.data.Dataset) -> str:
    """Returns fingerprints of the lookup tables that the functions of a pipeline read."""
    tables = [table for table in compat.dataset_tables(dataset) if not fingerprints.is_excluded(table[0])]
    return ", ".join(sorted(fingerprints.of_table(*table) for table in tables))


def check_tables(dataset: tf.data.Dataset, group: Group) -> None:
    """Compares the lookup tables that the functions of a pipeline read."""
    contents = describe_tables(dataset)
    remedy = (
        "Use the same vocabulary, in the same order, on every worker. If the difference is intended, pass the table "
        "to `strategy.mark_per_worker`."
    )
    _require_equal(group, "content of the lookup tables", contents or "absent", "input_tables", remedy)


def check_source(fingerprint: str, group: Group) -> None:
    """Compares the stages that precede the division by `shard_examples`, which no later check covers."""
    remedy = "Examples would be skipped or repeated. Use the same data, order and seeds on every worker."
    _require_equal(group, "fingerprint of the source", fingerprint, "input_source", remedy)


def _computed_names(source: tf.data.Dataset, group: Group) -> list[tf.Tensor]:
    """Returns file names that are computed or filtered, if reading them does not advance a shuffle."""
    while compat.dataset_type_name(source) in _KEEP_NAMES:
        (source,) = compat.dataset_inputs(source)
    nodes = list(compat.dataset_nodes(source))
    if len(nodes) == 1:
        return []
    is_random = compat.unseeded_steps(source) or any(map(compat.differs_by_pass, nodes))
    if is_random or source.element_spec != tf.TensorSpec([], tf.string):
        if not compat.source_strings(source) and messages.is_leader(group):
            messages.warn_once(_NOT_COMPARED % "File names that the pipeline computes from other values")
        return []
    names = list(source.take(_MAX_COMPUTED_NAMES).batch(_MAX_COMPUTED_NAMES))
    if names and len(names[0]) == _MAX_COMPUTED_NAMES and messages.is_leader(group):
        messages.warn_once(_NOT_COMPARED % f"File names after the first {_MAX_COMPUTED_NAMES:,}")
    return names


def _check_names(tensors: list[tf.Tensor], dataset: tf.data.Dataset, group: Group) -> None:
    paths = file_samples.select(tensors, dataset)
    if task_comparison.is_same(group, list(map(fingerprints.of_tensor, tensors)), name="input/names"):
        samples = file_samples.read(file_samples.local(paths))
        if tensors and (found := task_comparison.gather_if_different(group, samples, name="input/files")):
            file_samples.require_same(task_comparison.records_of(group), found)
        return
    names = [os.fsdecode(name) for tensor in tensors for name in tf.reshape(tensor, [-1]).numpy()]
    _require_equal(group, "number of file names", len(names), "input_files", _FILES_REMEDY)
    # Hosts may keep copies of the same files in different directories.
    samples = file_samples.read(paths)
    own = {str(index): [name, samples.get(str(index))] for index, name in enumerate(names)}
    records = task_comparison.records_of(group)
    for difference in task_comparison.differences(
        task_comparison.gather(group, own, name="input/files"), _are_copies
    ):
        (one, _), (other, _) = difference.values
        if not task_comparison.may_differ(records, one, other):
            shown = difference.showing(f"`{one}`", f"`{other}`")
            raise _mismatch(group, shown, f"file at position {difference.key}", "input_files", _FILES_REMEDY)


def _are_copies(one: Sequence[Any], other: Sequence[Any]) -> bool:
    """Compares two names, each with its entry of `file_samples.Samples` if it was sampled."""
    (name, sample), (other_name, other_sample) = one, other
    if sample is None or other_sample is None:
        return os.path.basename(name) == os.path.basename(other_name)
    is_readable = len(sample) > 1 and len(other_sample) > 1
    return file_samples.agree(sample, other_sample) if is_readable else name == other_name


def _require_equal(group: Group, subject: str, value: object, field: str, remedy: str) -> None:
    if difference := task_comparison.first_difference(group, value, name="input/sources"):
        raise _mismatch(group, difference, subject, field, remedy)


def _mismatch(
    group: Group, difference: task_comparison.Difference, subject: str, field: str, remedy: str
) -> errors.ConfigurationMismatchError:
    records, (value, other_value) = task_comparison.records_of(group), map(str, difference.values)
    one, other = task_comparison.tasks_of(records, difference)
    return task_comparison.mismatch(
        records,
        difference.showing(value, other_value),
        field=field,
        problem=f"The workers have different input pipelines: the {subject} is {value} on {one} and {other_value} on "
        f"{other}.",
        remedy=f"{remedy} {messages.SAME_SEED}",
    )
