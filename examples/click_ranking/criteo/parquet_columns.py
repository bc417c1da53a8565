"""Selects the columns of a click log from Parquet files, which `tfdist_ext.data.parquet` reads."""

import dataclasses
from collections.abc import Mapping, Sequence

import tensorflow as tf

import tfdist_ext
from examples.click_ranking.criteo import columns, errors, values
from examples.click_ranking.criteo.columns import NUM_NUMBERS


@dataclasses.dataclass(frozen=True, kw_only=True)
class File:
    """A Parquet file with at least one example.

    Attributes:
        path: Its path.
        layout: Its name for each column of `NAMES`, and for the label and each count whether it is text.
    """

    path: str
    layout: tuple[tuple[str, ...], tuple[bool, ...]]


class _ArrowFile(tf.io.gfile.GFile):
    closed = False


def inspect(path: str) -> File | None:
    """Checks a file's footer and column names. Returns None if it has no examples."""
    import pyarrow.parquet

    try:
        with _ArrowFile(path, "rb") as file:
            metadata = pyarrow.parquet.read_metadata(pyarrow.PythonFile(file, "r"))
    except (OSError, pyarrow.ArrowException) as error:  # A failure of the storage is a `tf.errors.OpError`.
        cause = str(error).partition("\n")[0]
        problem = f"the Parquet data is truncated or corrupt ({cause}). Copy or write the file again."
        raise errors.ClickLogError(path, problem) from None
    if not any(metadata.row_group(index).num_rows for index in range(metadata.num_row_groups)):
        return None
    schema = metadata.schema.to_arrow_schema()
    fields = [schema.field(position) for position in columns.positions(schema.names, path)]
    types = [str(field.type) for field in fields[:NUM_NUMBERS]]
    is_text = tuple("string" in name or "binary" in name for name in types)
    return File(path=path, layout=(tuple(field.name for field in fields), is_text))


def read(files: Sequence[File], batch_size: int, shard: tuple[int, int]) -> tf.data.Dataset:
    """Returns batches of numbers `[batch, 14]` and categories `[batch, 26]` from files with the same layout."""
    names, is_text = files[0].layout
    has_text, is_numeric = any(is_text), [not one for one in is_text]
    number, word = tf.TensorSpec([], tf.string if has_text else tf.float32), tf.TensorSpec([], tf.string)
    specs = dict.fromkeys(names, word) | dict.fromkeys(names[:NUM_NUMBERS], number)

    @tf.autograph.experimental.do_not_convert
    def checked(batch: Mapping[str, tf.Tensor]) -> tuple[tf.Tensor, tf.Tensor]:
        def location(row: tf.Tensor) -> tf.Tensor:
            return batch["__file__"][row] + ", row " + tf.as_string(batch["__row__"][row] + 1)

        numbers = tf.stack([batch[name] for name in names[:NUM_NUMBERS]], 1)
        words = tf.stack([batch[name] for name in names[NUM_NUMBERS:]], 1)
        return values.numbers_of(numbers, location, is_numeric), values.categories_of(words)

    # tfdist_ext: each worker reads an even share of the rows, also under parameter servers.
    batches = tfdist_ext.data.parquet(
        [file.path for file in files],
        batch_size,
        specs | {"__file__": None, "__row__": None},
        defaults={tf.string: ""},
        shard=shard,
    )
    return batches.map(checked)
