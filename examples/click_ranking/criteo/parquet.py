"""Reads Parquet files with pyarrow, which is imported only when there is such a file."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np
import tensorflow as tf

from examples.click_ranking.criteo import columns, errors
from examples.click_ranking.criteo.columns import NAMES, NUM_CATEGORIES, NUM_NUMBERS

if TYPE_CHECKING:
    import pyarrow

_CORRUPT = "the Parquet data is truncated or corrupt ({}). Copy or write the file again."


@dataclasses.dataclass(frozen=True, kw_only=True)
class File:
    """A Parquet file with at least one example.

    Attributes:
        path: Its path.
        positions: The position of each column of `NAMES`.
        offsets: The number of rows before each row group, followed by the total.
    """

    path: str
    positions: tuple[int, ...]
    offsets: tuple[int, ...]


def inspect(path: str) -> File | None:
    """Checks a file's footer and columns. Returns None if it has no examples."""
    import pyarrow.parquet

    try:
        metadata = pyarrow.parquet.read_metadata(path)
    except (OSError, pyarrow.ArrowException) as error:
        raise errors.ClickLogError(path, _CORRUPT.format(_first_line(error))) from None
    if not metadata.num_rows:
        return None
    schema = metadata.schema.to_arrow_schema()
    positions = columns.positions(schema.names, path)
    for field in map(schema.field, positions):
        if pyarrow.types.is_nested(field.type):
            raise errors.ClickLogError(
                path,
                f"column {field.name} has the type {field.type}. Write one number or string per example.",
            )
    sizes = (metadata.row_group(index).num_rows for index in range(metadata.num_row_groups))
    return File(path=path, positions=positions, offsets=(0, *itertools.accumulate(sizes)))


def read(files: Sequence[File], batch_size: int, shard: tuple[int, int]) -> tf.data.Dataset:
    """Returns batches of numbers `[batch, 14]` and categories `[batch, 26]`."""
    groups = [
        (file, index)
        for file in files
        for index, (start, end) in enumerate(itertools.pairwise(file.offsets))
        if end > start
    ]

    def load(position: np.ndarray) -> tuple[np.ndarray, np.ndarray, str, str]:
        try:
            return *_load(*groups[int(position)]), "", ""
        except errors.ClickLogError as error:
            # TensorFlow would log the exception and add a traceback to its message.
            return np.zeros([0, NUM_NUMBERS], np.float32), np.zeros([0, NUM_CATEGORIES], "S1"), *error.args

    def columns_of(position: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        types = tf.float32, tf.string, tf.string, tf.string
        numbers, words, location, problem = tf.numpy_function(load, [position], types, stateful=False)
        with tf.control_dependencies([errors.check(problem == "", location, problem)]):
            return tf.ensure_shape(numbers, [None, NUM_NUMBERS]), tf.ensure_shape(
                words, [None, NUM_CATEGORIES]
            )

    return tf.data.Dataset.range(len(groups)).shard(*shard).map(columns_of).rebatch(batch_size)


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0]


def _load(file: File, index: int) -> tuple[np.ndarray, np.ndarray]:
    import pyarrow.parquet

    start, end = file.offsets[index : index + 2]
    try:
        with pyarrow.parquet.ParquetFile(file.path, page_checksum_verification=True) as reader:
            table = reader.read_row_group(index, use_threads=False).select(file.positions)
    except (OSError, pyarrow.ArrowException) as error:
        location = f"{file.path}, rows {start + 1} to {end}"
        raise errors.ClickLogError(location, _CORRUPT.format(_first_line(error))) from None
    numbers = np.stack([_as_numbers(column) for column in table.columns[:NUM_NUMBERS]], 1)
    is_invalid = np.isinf(numbers)
    is_invalid[:, 0] = ~np.isin(numbers[:, 0], [0, 1])
    if is_invalid.any():
        row, column = map(int, np.argwhere(is_invalid)[0])
        value = str(table[column][row])[:40]
        problem = f"{NAMES[column]} is `{value}`: {columns.INVALID_NUMBER[column]}"
        raise errors.ClickLogError(f"{file.path}, row {start + row + 1}", problem)
    return numbers, np.stack([_as_bytes(column).to_numpy() for column in table.columns[NUM_NUMBERS:]], 1)


def _as_numbers(column: pyarrow.ChunkedArray) -> np.ndarray:
    """Returns float32 values, with NaN for a missing one and infinity for one that is not a number."""
    from pyarrow import compute, types

    if not any(is_a(column.type) for is_a in (types.is_integer, types.is_floating, types.is_boolean)):
        text = _as_bytes(column)
        is_number = compute.match_substring_regex(text, f"^{columns.NUMBER_PATTERN}$")
        text = compute.if_else(is_number, text, compute.if_else(compute.equal(text, b""), b"nan", b"inf"))
        column = compute.ascii_trim_whitespace(text.cast("string"))
    return column.cast("float32", safe=False).to_numpy()


def _as_bytes(column: pyarrow.ChunkedArray) -> pyarrow.ChunkedArray:
    """Returns the values as a TSV file has them, with an empty string for a missing one."""
    from pyarrow import ArrowNotImplementedError, array, compute, types

    if types.is_dictionary(column.type):
        column = column.cast(column.type.value_type)
    if types.is_floating(column.type):
        # pandas stores integers as floats if one is missing, and Arrow prints large floats with an exponent.
        integers = column.cast("int64", safe=False)
        is_whole = compute.equal(integers.cast(column.type, safe=False), column)
        column = compute.if_else(is_whole, integers.cast("string"), column.cast("string"))
    try:
        # Binary categories need not be UTF-8, so only other types are converted to text.
        column = column.cast("binary")
    except ArrowNotImplementedError:
        column = column.cast("string").cast("binary")
    is_missing = compute.is_in(column, array([None, *columns.MISSING], "binary"))
    return compute.if_else(is_missing, b"", column)
