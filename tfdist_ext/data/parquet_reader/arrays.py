"""Converts Arrow arrays to the dtype and shape of a `Column`, and replaces their nulls."""

from __future__ import annotations

import math

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from tfdist_ext.data.parquet_reader.plan import Column


class ConversionError(Exception):
    """A value does not fit its column. The message has the cause and the fix.

    Attributes:
        row: Its position in the array, if that is known.
    """

    def __init__(self, problem: str, row: int | None = None) -> None:
        super().__init__(problem)
        self.row = row


def plain_type(kind: pa.DataType) -> pa.DataType:
    """Returns a type without its dictionary encoding or extension."""
    if isinstance(kind, pa.BaseExtensionType):
        return plain_type(kind.storage_type)
    return plain_type(kind.value_type) if types.is_dictionary(kind) else kind


def is_list(kind: pa.DataType) -> bool:
    """Returns whether a type is one of Arrow's lists."""
    return str(kind).startswith(("list", "large_list", "fixed_size_list"))


def converted(array: pa.Array, column: Column, depth: int = 0) -> pa.Array:
    """Returns the values of a column from dimension `depth` on, as large lists of its dtype.

    Strings outside of lists may keep 32-bit offsets. The only nulls that remain are strings whose default is empty,
    which have no bytes in Arrow's buffer.

    Raises:
        ConversionError: That is impossible without changing a value.
    """
    if isinstance(array, pa.ExtensionArray):
        array = array.storage
    if isinstance(array, pa.DictionaryArray):
        array = array.dictionary_decode()
    if depth == len(column.shape):
        values = _cast(array, column)
        # A cast can leave bytes in the place of a null, whereas the decoder does not.
        return values if values is array and column.default == "" else _filled(values, column)
    if is_list(array.type):
        lengths, values = pc.list_value_length(array).fill_null(0).to_numpy(), array.flatten()
    else:
        lengths, values = _flags(array.is_valid()), array.drop_null()
    if (size := column.shape[depth]) is not None:
        is_valid = _flags(array.is_valid())
        if (wrong := np.flatnonzero(is_valid & (lengths != size))).size:
            raise ConversionError(
                f"column {column.name!r} has a list of length {lengths[wrong[0]]} instead of {size}. Use None in its "
                "shape to read it as a ragged tensor.",
                None if depth else int(wrong[0]),
            )
        if array.null_count:
            is_present = np.repeat(is_valid, size)
            values = values.take(pa.array(np.cumsum(is_present) - 1, mask=~is_present))
        lengths = np.full(len(array), size)
    splits = np.concatenate([[0], np.cumsum(lengths, dtype=np.int64)])
    return pa.LargeListArray.from_arrays(splits, converted(values, column, depth + 1))


def _flags(array: pa.BooleanArray) -> np.ndarray:
    return np.asarray(array.to_numpy(zero_copy_only=False))


def _cast(array: pa.Array, column: Column) -> pa.Array:
    source = array.type
    target = pa.large_binary() if column.dtype == "string" else pa.type_for_alias(column.dtype)
    # Widening the offsets of strings is a measurable part of the time to read them.
    is_ready = column.dtype == "string" and not column.shape and source in (pa.string(), pa.binary())
    if source == target or is_ready:
        return array
    try:
        if types.is_floating(source) and not types.is_floating(target):
            array = pc.if_else(pc.is_nan(array), None, array)
        if column.dtype == "string":
            return _as_bytes(array)
        if types.is_temporal(source):
            array = array.cast(_in_microseconds(source)).cast(pa.int64())
        if types.is_boolean(target) and (types.is_integer(source) or types.is_floating(source)):
            if not pc.all(pc.equal(array.cast(target).cast(source), array), min_count=0).as_py():
                raise pa.ArrowInvalid("a value is neither 0 nor 1")
        # Only the narrow floats, which must be requested, may round.
        return array.cast(target, safe=column.dtype not in ("float16", "float32"))
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
        raise ConversionError(
            f"column {column.name!r} cannot be converted from {source} to {column.dtype} ({error}). Correct the "
            "values, or choose another dtype in `columns`, such as tf.string."
        ) from None


def _in_microseconds(kind: pa.DataType) -> pa.DataType:
    if types.is_time(kind):
        return pa.time64("us")
    return pa.duration("us") if types.is_duration(kind) else pa.timestamp("us")


def _as_bytes(array: pa.Array) -> pa.Array:
    if types.is_floating(array.type):
        # pandas stores integers as floats if one is missing, and Arrow prints large floats with an exponent.
        integers = array.cast(pa.int64(), safe=False)
        is_whole = pc.equal(integers.cast(array.type, safe=False), array)
        array = pc.if_else(is_whole, integers.cast(pa.string()), array.cast(pa.string()))
    elif "binary" not in str(array.type) and "string" not in str(array.type):
        array = array.cast(pa.string())
    return array.cast(pa.large_binary())


def _filled(array: pa.Array, column: Column) -> pa.Array:
    default = column.default
    if not array.null_count:
        return array
    if default is None and not types.is_floating(array.type):
        row = None if column.shape else int(_flags(array.is_null()).argmax())
        value = {"string": "''", "bool": "False"}.get(column.dtype, "0")
        raise ConversionError(
            f"column {column.name!r} has nulls. Choose their value with `defaults={{{column.name!r}: {value}}}`, or "
            f"for all columns of its dtype with `defaults={{tf.{column.dtype}: {value}}}`.",
            row,
        )
    if isinstance(default, str):
        return array.cast(pa.large_binary()).fill_null(default.encode("latin-1"))
    return array.fill_null(pa.scalar(math.nan if default is None else default).cast(array.type, safe=False))
