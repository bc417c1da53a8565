"""Reads and generates click logs in Criteo's format: a label, 13 integers and 26 categories, any feature missing."""

import pathlib
from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf

NUM_COUNTS, NUM_CATEGORIES = 13, 26
Features = dict[str, tf.Tensor]


def features_of(counts: tf.Tensor, categories: tf.Tensor, table_rows: int) -> Features:
    """Returns the model's inputs. Training and the exported model share this function."""
    return {
        # NaN, which pandas writes for a missing number, also becomes 0.
        "counts": tf.math.log1p(tf.where(counts > 0, counts, 0.0)),
        "ids": tf.strings.to_hash_bucket_fast(categories, table_rows),
    }


def find(pattern: str) -> list[str]:
    """Returns the files that match a pattern, in the same order on every task."""
    paths = sorted(tf.io.gfile.glob(pattern))
    if not paths:
        raise FileNotFoundError(f"No file matches {pattern!r}.")
    return paths


def read(
    paths: Sequence[str], batch_size: int, table_rows: int, shard: tuple[int, int] = (1, 0)
) -> tf.data.Dataset:
    """Returns batches of features and labels, in file order.

    Args:
        paths: Parquet files, or TSV files without a header, optionally compressed with gzip.
        batch_size: Examples per batch.
        table_rows: Number of hash buckets.
        shard: The number of readers and the index of this one, which divide the lines or row groups.
    """
    if paths[0].endswith(".parquet"):
        columns = _row_groups(paths, shard).rebatch(batch_size)
    else:
        lines = tf.data.TextLineDataset(paths, "GZIP" if paths[0].endswith(".gz") else None)
        columns = lines.shard(*shard).batch(batch_size).map(_parse_lines)
    return columns.map(
        lambda numbers, words: (features_of(numbers[:, 1:], words, table_rows), numbers[:, :1])
    )


def _parse_lines(lines: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    defaults = [tf.constant([], tf.float32), *[[0.0]] * NUM_COUNTS, *[[""]] * NUM_CATEGORIES]
    fields = tf.io.decode_csv(lines, defaults, "\t", use_quote_delim=False)
    return tf.stack(fields[:-NUM_CATEGORIES], 1), tf.stack(fields[-NUM_CATEGORIES:], 1)


def _row_groups(paths: Sequence[str], shard: tuple[int, int]) -> tf.data.Dataset:
    from pyarrow import compute, parquet, types

    groups = []
    for path in paths:
        metadata = parquet.read_metadata(path)
        if metadata.num_columns != 1 + NUM_COUNTS + NUM_CATEGORIES:
            raise ValueError(
                f"{path} has {metadata.num_columns} columns; expected a label, 13 numbers and 26 categories."
            )
        groups += [(path, index) for index in range(metadata.num_row_groups)]

    def as_bytes(column: Any) -> np.ndarray:
        kind = column.type.value_type if types.is_dictionary(column.type) else column.type
        if types.is_floating(kind):
            column = compute.if_else(compute.is_nan(column), None, column)
        # Binary categories need not be UTF-8, so only other types are converted to text.
        if not (types.is_binary(kind) or types.is_large_binary(kind) or types.is_fixed_size_binary(kind)):
            column = column.cast("string")
        return column.cast("binary").fill_null(b"").to_numpy()

    def load(position: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        path, index = groups[int(position)]
        label, *columns = parquet.ParquetFile(path).read_row_group(index, use_threads=False).columns
        if compute.any(label.is_null(nan_is_null=True)).as_py():
            raise ValueError(f"{path} has examples without a label.")
        numbers = [
            c.cast("float32", safe=False).fill_null(0).to_numpy() for c in (label, *columns[:NUM_COUNTS])
        ]
        words = [as_bytes(column) for column in columns[NUM_COUNTS:]]
        return np.stack(numbers, 1), np.stack(words, 1)

    def columns_of(position: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        numbers, words = tf.numpy_function(load, [position], (tf.float32, tf.string), stateful=False)
        return tf.ensure_shape(numbers, [None, 1 + NUM_COUNTS]), tf.ensure_shape(
            words, [None, NUM_CATEGORIES]
        )

    return tf.data.Dataset.range(len(groups)).shard(*shard).map(columns_of)


def generate(path: pathlib.Path, size: int, seed: int) -> None:
    """Writes synthetic examples whose click probability depends on the first count and the first four categories."""
    random = np.random.default_rng(seed)
    counts = random.geometric(0.2, (size, NUM_COUNTS))
    categories = random.zipf(1.3, (size, NUM_CATEGORIES)) % 1_000_000
    logits = np.sin(categories[:, :4] * [2.0, 3.0, 5.0, 7.0]).sum(1) + 0.5 * np.log1p(counts[:, 0]) - 2
    labels = (random.logistic(size=size) < logits).astype(int)
    features = [*counts.T, *np.char.mod("%08x", categories.T)]
    columns = [labels.tolist(), *(np.ma.array(c, mask=random.random(size) < 0.05).tolist() for c in features)]
    if path.suffix == ".parquet":
        import pyarrow.parquet

        names = [
            "label",
            *(f"I{i + 1}" for i in range(NUM_COUNTS)),
            *(f"C{i + 1}" for i in range(NUM_CATEGORIES)),
        ]
        pyarrow.parquet.write_table(pyarrow.table(columns, names), path, row_group_size=2048)
    else:
        with path.open("w") as file:
            for row in zip(*columns, strict=True):
                file.write("\t".join("" if value is None else str(value) for value in row) + "\n")
