"""Checks that the input pipelines of all workers use the same files and lookup tables.

File sharding assigns files by position, so different lists would skip some examples and repeat others.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from typing import Any, Protocol

import tensorflow as tf

from tfdist_ext import compat, errors
from tfdist_ext.contracts import IndexedSource
from tfdist_ext.data import fingerprints, messages

_MAX_COMPUTED_NAMES = 100_000
_NUM_SAMPLED_FILES = 64
_SAMPLE_BYTES = 64 << 10
_KEEP_NAMES = ("_ShuffleDataset", "_RepeatDataset", "_PrefetchDataset", "_OptionsDataset")
_FILES_REMEDY = (
    "Examples would be skipped or repeated. Pass the same sorted, unsharded list of files on every worker, or "
    "assign files to workers in `strategy.distribute_datasets_from_function`."
)
_NOT_COMPARED = (
    "%s are not compared across workers. If they differ, examples are skipped or repeated. Pass the same sorted list "
    "of files on every worker."
)


class Workers(Protocol):
    """The part of a process group that the checks use."""

    rank: int
    task_names: Sequence[str]

    def all_gather_bytes(self, payload: bytes, *, name: str) -> list[bytes]:
        """Returns the payload of every worker, by rank."""
        ...


def check_global_files(dataset: tf.data.Dataset, readers: list[tf.data.Dataset], group: Workers) -> None:
    """Compares the files of a dataset that the strategy divides among the workers.

    Args:
        dataset: Dataset of global batches.
        readers: The steps of `dataset` that are sharded by file, if any.
        group: The workers, all of which must call this function.

    Raises:
        ConfigurationMismatchError: The files or their order differ.
    """
    names, shards = [], []
    if compat.reads_files(dataset):
        names = compat.source_strings(dataset)
        shards = [f"shard({count}, {index})" for _, count, index in compat.shard_steps(dataset)]
    _require_equal(group, "use of `shard`", ", ".join(shards) or "absent", "input_files", _FILES_REMEDY)
    for reader in readers:
        for source in compat.reader_inputs(reader):
            names += _computed_names(source, group)
    _check_names(names, group)


def check_sharded_files(dataset: tf.data.Dataset, num_pipelines: int, group: Workers) -> None:
    """Compares the file lists that a dataset function divides among all input pipelines with `shard`."""
    shards = compat.shard_steps(dataset) if compat.reads_files(dataset) else []
    divided = [step for step, count, _ in shards if count == num_pipelines]
    _check_names([names for step in divided for names in compat.source_strings(step)], group)
    sources = [node.indexed_rows for node in compat.dataset_nodes(dataset) if isinstance(node, IndexedSource)]
    files = ", ".join(f"{rows.files:016x}" for rows in sources if rows.num_shards == num_pipelines)
    _require_equal(group, "fingerprint of the Parquet files", files or "absent", "input_files", _FILES_REMEDY)


def describe_tables(dataset: tf.data.Dataset) -> str:
    """Returns fingerprints of the lookup tables that the functions of a pipeline read."""
    tables = [table for table in compat.dataset_tables(dataset) if not fingerprints.is_excluded(table[0])]
    return ", ".join(sorted(fingerprints.of_table(*table) for table in tables))


def check_tables(dataset: tf.data.Dataset, group: Workers) -> None:
    """Compares the lookup tables that the functions of a pipeline read."""
    contents = describe_tables(dataset)
    remedy = (
        "Use the same vocabulary, in the same order, on every worker. If the difference is intended, pass the table "
        "to `strategy.mark_per_worker`."
    )
    _require_equal(group, "content of the lookup tables", contents or "absent", "input_tables", remedy)


def check_source(fingerprint: str, group: Workers) -> None:
    """Compares the stages that precede the division by `shard_examples`, which no later check covers."""
    remedy = "Examples would be skipped or repeated. Use the same data, order and seeds on every worker."
    _require_equal(group, "fingerprint of the source", fingerprint, "input_source", remedy)


def _computed_names(source: tf.data.Dataset, group: Workers) -> list[tf.Tensor]:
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


def _check_names(tensors: list[tf.Tensor], group: Workers) -> None:
    if len(set(_gather(group, "".join(map(fingerprints.of_tensor, tensors))))) == 1:
        return
    names = [os.fsdecode(name) for tensor in tensors for name in tf.reshape(tensor, [-1]).numpy()]
    _require_equal(group, "number of file names", len(names), "input_files", _FILES_REMEDY)
    # Hosts may keep copies of the same files in different directories.
    identities = [os.path.basename(name) for name in names]
    for index in range(0, len(names), len(names) // _NUM_SAMPLED_FILES + 1):
        identities[index] = _sample_content(names[index]) or names[index]
    for index, of_workers in enumerate(zip(*_gather(group, identities), strict=True)):
        if len(set(of_workers)) > 1:
            rank = next(rank for rank, identity in enumerate(of_workers) if identity != of_workers[0])
            paths = _gather(group, f"`{names[index]}`")
            raise _mismatch(group, rank, f"file at position {index}", paths, "input_files", _FILES_REMEDY)


def _sample_content(path: str) -> str | None:
    try:
        with tf.io.gfile.GFile(path, "rb") as file:
            return f"{file.size()} {fingerprints.of_bytes(file.read(_SAMPLE_BYTES))}"
    except tf.errors.OpError:
        return None


def _gather(group: Workers, value: object) -> list[Any]:
    answers = group.all_gather_bytes(json.dumps(value).encode(), name="input/sources")
    return [json.loads(answer) for answer in answers]


def _require_equal(group: Workers, subject: str, value: object, field: str, remedy: str) -> None:
    values = _gather(group, value)
    for rank, other in enumerate(values):
        if other != values[0]:
            raise _mismatch(group, rank, subject, values, field, remedy)


def _mismatch(
    group: Workers, rank: int, subject: str, values: list[Any], field: str, remedy: str
) -> errors.ConfigurationMismatchError:
    tasks = group.task_names[0], group.task_names[rank]
    return errors.ConfigurationMismatchError(
        f"The workers have different input pipelines: the {subject} is {values[0]} on {tasks[0]} and "
        f"{values[rank]} on {tasks[1]}. {remedy} {messages.SAME_SEED}",
        field=field,
        tasks=tasks,
        values=(str(values[0]), str(values[rank])),
    )
