"""Builds the pipeline of `parquet`: batches of positions, and a stateless `map` that reads them."""

from __future__ import annotations

import functools
import numbers
import os
from collections.abc import Iterable, Mapping
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import contracts
from tfdist_ext._src.data.parquet_reader import service
from tfdist_ext._src.data.parquet_reader.plan import Plan, shard_size
from tfdist_ext._src.step.inputs import fingerprints

_Path = str | os.PathLike[str]
_Batch = dict[str, tf.Tensor | tf.RaggedTensor]
_plain = tf.autograph.experimental.do_not_convert


def parquet(
    files: _Path | Iterable[_Path],
    batch_size: int,
    columns: Iterable[str] | Mapping[str, tf.DType | tf.TensorSpec | None] | None = None,
    *,
    defaults: Mapping[str | tf.DType, bool | int | float | str | bytes] | None = None,
    shuffle: bool = False,
    seed: int = 0,
    shuffle_buffer_size: int = 65_536,
    drop_remainder: bool = False,
    shard: tuple[int, int] = (1, 0),
) -> tf.data.Dataset:
    """Streams Parquet files as batches of named tensors. Requires the `parquet` extra.

    The batches are the same for any number of workers, and each worker reads its own examples. A checkpoint resumes at
    the exact position without reading the earlier files.

    Runs on: every worker, or the chief of parameter servers, whose workers must be able to read the files.

    Args:
        files: A path, a directory, a pattern or a list of them, local or as URLs. Directories are read recursively,
            without markers such as `_SUCCESS`. A folder `name=value` adds a column. For a Delta Lake, Hudi or
            Iceberg table, pass the list of its current files.
        batch_size: The global batch size; with `shard`, that of this shard.
        columns: The names to read; by default all. A mapping gives each name None, a dtype to convert to, or the
            `tf.TensorSpec` of one example, in which None is a ragged dimension. `"__file__"` and `"__row__"` are the
            path of an example's file and its index in that file. `"user.age"` is a field of a struct, and a map has
            the fields `key` and `value`. A Spark ML vector is read as a list.
        defaults: The values of nulls, by column name or by dtype. A default by name also covers files that lack the
            column. Without one, a null float is NaN, a null list is empty, and any other null is an error.
        shuffle: Whether each pass reads the row groups in a new order, and shuffles their rows.
        seed: The seed of the shuffle. As in `tf.data`, it is combined with the global seed.
        shuffle_buffer_size: How many consecutive rows are held in memory and shuffled together.
        drop_remainder: Whether to drop a partial last batch, which makes the batch size static.
        shard: The number of shards and the index of this one, for `distribute_datasets_from_function`. Shards differ
            by at most one row, and consist of whole row groups where possible.

    Returns:
        A dataset of known length whose elements map names to tensors, or to ragged tensors for lists. Iteration raises
        `tf.errors.InvalidArgumentError` with the file and the rows if the data is damaged or has changed, and
        `tf.errors.UnknownError` if the storage fails repeatedly.

    Raises:
        ValueError: An argument is invalid, a footer is damaged, or the files do not fit `columns`.
        OSError: No file matches, or the storage fails repeatedly.
        ImportError: pyarrow or the package for a URL is not installed.

    Example:
        >>> import pyarrow, pyarrow.parquet, tempfile
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     table = pyarrow.table({"age": [31, None], "tags": [["a", "b"], []]})
        ...     pyarrow.parquet.write_table(table, f"{folder}/part-0.parquet")
        ...     (batch,) = parquet(folder, 2, defaults={"age": -1})
        >>> batch["age"].numpy().tolist(), batch["tags"].to_list()
        ([31, -1], [[b'a', b'b'], []])
    """
    patterns = [os.fsdecode(one) for one in ([files] if isinstance(files, str | os.PathLike) else files)]
    if not patterns:
        raise ValueError("Argument `files` must name at least one file; received none.")
    batch_size = _positive("batch_size", batch_size)
    window_rows = _positive("shuffle_buffer_size", shuffle_buffer_size) if shuffle else 0
    if not isinstance(seed, numbers.Integral):
        raise ValueError(f"Argument `seed` must be an integer, so that a run can resume; received {seed!r}.")
    if shuffle not in (True, False):
        raise ValueError(
            f"Argument `shuffle` must be a bool; received {shuffle!r}. See `shuffle_buffer_size`."
        )
    num_shards, index = map(int, shard)
    if not 0 <= index < num_shards:
        raise ValueError(f"Argument `shard` must be a count and an index below it; received {shard!r}.")
    requested = columns if columns is None or isinstance(columns, Mapping) else dict.fromkeys(columns)
    if isinstance(columns, str) or requested == {}:
        raise ValueError(f"Argument `columns` must be a nonempty list or mapping; received {columns!r}.")
    service.require_pyarrow()
    from tfdist_ext._src.data.parquet_reader import schema

    found, resolved = schema.inspect(patterns, requested, {**(defaults or {})})
    num_rows = shard_size(sum(block[2] for file in found for block in file.blocks), num_shards, index)
    end = num_rows - num_rows % batch_size if drop_remainder else num_rows
    plan = Plan(
        files=found,
        columns=resolved,
        num_shards=num_shards,
        shard=index,
        num_rows=num_rows,
        last_batch=(end - 1) // batch_size * batch_size,
        window_rows=window_rows,
    )

    @_plain
    def requests(first: tf.Tensor, pass_seed: tf.Tensor | int = 0) -> tf.Tensor:
        positions = tf.range(first, tf.minimum(first + batch_size, end))
        mixed = tf.bitwise.bitwise_xor(tf.cast(pass_seed, tf.int64), tf.constant(plan.fingerprint, tf.int64))
        # Workers compare the requests of each step, so they also notice different files.
        pairs = tf.stack([tf.fill(tf.shape(positions), mixed), positions], 1)
        return tf.ensure_shape(pairs, [batch_size if drop_remainder else None, 2])

    starts = tf.data.Dataset.range(0, end, batch_size)
    if shuffle:
        starts = tf.data.Dataset.zip(starts, _seed_of_each_pass(int(seed)))
    service.register()
    read = functools.partial(_read, plan, plan.to_bytes())
    # TensorFlow would run a plain `map` in parallel, and calls that overtake each other decode rows again.
    dataset = starts.map(_plain(lambda *start: read(requests(*start))), synchronous=True)
    dataset.__class__ = _indexed_kind(type(dataset))
    dataset.indexed_rows = contracts.IndexedRows(
        positions=lambda: starts.map(requests, synchronous=True),
        read=read,
        batch_size=batch_size,
        num_rows=num_rows,
        drops_remainder=bool(drop_remainder),
        num_files=len(found),
        files=plan.fingerprint,
        num_shards=num_shards,
        order=(index, window_rows),
    )
    return dataset


def _positive(name: str, value: object) -> int:
    if not isinstance(value, numbers.Integral) or int(value) < 1:
        raise ValueError(f"Argument `{name}` must be a positive integer; received {value!r}.")
    return int(value)


def _seed_of_each_pass(seed: int) -> tf.data.Dataset:
    """Returns a dataset that repeats one number per pass. Checkpoints and workers count its passes as a shuffle's."""

    @_plain
    def keep_first(kept: tf.Tensor, number: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        kept = tf.where(kept < 0, number, kept)
        return kept, kept

    numbers = tf.data.Dataset.random(seed, rerandomize_each_iteration=True)
    return numbers.scan(tf.constant(-1, tf.int64), keep_first)


@functools.cache
def _indexed_kind(kind: Any) -> type:
    """Returns a subclass of the same name, because the analyses of pipelines recognize stages by it."""
    return type(kind.__name__, (kind, contracts.IndexedSource), {"__module__": kind.__module__})


def _read(plan: Plan, content: bytes, requests: tf.Tensor) -> _Batch:
    problem, *arrays = tf.raw_ops.PyFuncStateless(
        input=[fingerprints.of_bytes(content), content, requests],
        token=service.TOKEN,
        Tout=[tf.string, *map(tf.as_dtype, plan.output_dtypes)],
    )
    problem.set_shape([])
    outputs, size, batch = iter(arrays), requests.shape[0], {}
    rows = tf.shape(requests)[0] if size is None else size
    with tf.control_dependencies([tf.raw_ops.Assert(condition=tf.equal(problem, ""), data=[problem])]):
        for group in plan.groups:
            shape = group[0].shape
            splits = [tf.ensure_shape(next(outputs), [None]) for _ in range(shape.count(None))]
            values = next(outputs)
            if values.dtype == tf.string:
                values = tf.io.parse_tensor(values, tf.string)
            if splits:
                splits[0] = tf.ensure_shape(splits[0], [size and size + 1])
                values = tf.reshape(values, [splits[-1][-1], *shape[len(splits) :]])
                batch[group[0].name] = tf.RaggedTensor.from_nested_row_splits(values, splits, validate=False)
            else:
                tensors = tf.unstack(tf.reshape(values, [len(group), rows, *shape]), len(group))
                batch.update(zip((column.name for column in group), tensors, strict=True))
    return {column.name: batch[column.name] for column in plan.columns}
