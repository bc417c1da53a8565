"""Reads and generates click logs in Criteo's format: a label, 13 integers and 26 categories, any feature missing."""

import concurrent.futures
import functools
import itertools
import os
import pathlib
from collections.abc import Iterator, Sequence

import numpy as np
import tensorflow as tf

from examples.click_ranking.criteo import parquet_columns, tsv
from examples.click_ranking.criteo.columns import NAMES, NUM_CATEGORIES, NUM_COUNTS
from examples.click_ranking.criteo.errors import ClickLogError

Features = dict[str, tf.Tensor]


def features_of(counts: tf.Tensor, categories: tf.Tensor, table_rows: int | None) -> Features:
    """Returns the model's inputs, as `read` describes them. Training and the exported model share this function."""
    return {
        # NaN, which pandas writes for a missing number, also becomes 0.
        "counts": tf.math.log1p(tf.where(counts > 0, counts, 0.0)),
        "ids": categories if table_rows is None else tf.strings.to_hash_bucket_fast(categories, table_rows),
    }


def find(pattern: str) -> list[str]:
    """Returns the files that match a pattern or are in a matching directory, in the same order on every task."""
    paths = list(_data_files(sorted(tf.io.gfile.glob(pattern))))
    if not paths:
        raise FileNotFoundError(f"No file matches {pattern!r}.")
    return paths


def _is_marker(path: str) -> bool:
    name = os.path.basename(path.rstrip("/"))
    return name.startswith(("_", ".")) or name.endswith((".crc", "_$folder$"))


def _data_files(paths: Sequence[str]) -> Iterator[str]:
    # Markers are kept if nothing else is named, as with `_day_*` or `.`.
    for path in [path for path in paths if not _is_marker(path)] or paths:
        if tf.io.gfile.isdir(path):
            names = sorted(name for name in tf.io.gfile.listdir(path) if not _is_marker(name))
            yield from _data_files([os.path.join(path, name) for name in names])
        else:
            yield path


def _inspect(path: str) -> parquet_columns.File | tsv.File | None:
    with tf.io.gfile.GFile(path, "rb") as file:
        start = file.read(4)
    is_parquet = start == b"PAR1" or (start and path.endswith(".parquet"))
    return parquet_columns.inspect(path) if is_parquet else tsv.inspect(path)


def read(
    paths: Sequence[str], batch_size: int, table_rows: int | None, shard: tuple[int, int] = (1, 0)
) -> tf.data.Dataset:
    """Returns batches of features and labels, in file order.

    Args:
        paths: Any mix of TSV or CSV files, also compressed with gzip, Parquet files and directories of them.
        batch_size: Examples per batch.
        table_rows: Number of hash buckets, or None to keep the categories as strings.
        shard: The number of readers and the index of this one, which divide the examples evenly.

    Returns:
        A dataset of `({"counts": [batch, 13], "ids": [batch, 26]}, [batch, 1])`. Counts and labels are float32.
        IDs are int64, or strings if `table_rows` is None; a missing category is then the empty string.
        Iteration raises `InvalidArgumentError` at a damaged example; `errors.message_of` extracts the message.

    Raises:
        ValueError: A file lacks a column or is truncated, or no file has an example.
    """
    return read_raw(paths, batch_size, shard).map(
        lambda numbers, words: (features_of(numbers[:, 1:], words, table_rows), numbers[:, :1])
    )


def read_raw(paths: Sequence[str], batch_size: int, shard: tuple[int, int] = (1, 0)) -> tf.data.Dataset:
    """Like `read`, but returns the label and the counts `[batch, 14]`, and the categories `[batch, 26]`."""
    with concurrent.futures.ThreadPoolExecutor() as pool:
        files = [file for file in pool.map(_inspect, _data_files([*map(os.fspath, paths)])) if file]
    if not files:
        location = ", ".join(map(os.fspath, paths[:3])) + (", ..." if paths[3:] else "")
        raise ClickLogError(
            location, "there are no examples. Check the pattern and the job that wrote the files."
        )
    parts = [
        (tsv if kind is tsv.File else parquet_columns).read(list(group), batch_size, shard)
        for (kind, _), group in itertools.groupby(files, lambda file: (type(file), file.layout))
    ]
    batches = functools.reduce(tf.data.Dataset.concatenate, parts)
    return batches.rebatch(batch_size) if len(parts) > 1 else batches


def generate(path: pathlib.Path, size: int, seed: int) -> None:
    """Writes synthetic examples whose click probability depends on the first count and the first four categories."""
    random = np.random.default_rng(seed)
    counts = random.geometric(0.2, (size, NUM_COUNTS))
    categories = random.zipf(1.3, (size, NUM_CATEGORIES)) % 1_000_000
    logits = np.sin(categories[:, :4] * [2.0, 3.0, 5.0, 7.0]).sum(1) + 0.5 * np.log1p(counts[:, 0]) - 2
    labels = (random.logistic(size=size) < logits).astype(int)
    features = [*counts.T, *np.char.mod("%08x", categories.T)]
    write(path, [labels, *(np.ma.array(c, mask=random.random(size) < 0.05) for c in features)])


def write(path: pathlib.Path, arrays: Sequence[np.ndarray]) -> None:
    """Writes 40 columns as Parquet or TSV, depending on the suffix. Masked values are missing."""
    columns = [array.tolist() for array in arrays]
    if path.suffix == ".parquet":
        import pyarrow.parquet

        pyarrow.parquet.write_table(pyarrow.table(columns, list(NAMES)), path, row_group_size=2048)
    else:
        with path.open("w") as file:
            for row in zip(*columns, strict=True):
                file.write("\t".join("" if value is None else str(value) for value in row) + "\n")
