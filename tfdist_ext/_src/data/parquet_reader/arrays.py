"""Converts Arrow arrays to the dtype and shape of a `Column`, and replaces their nulls."""

from __future__ import annotations

import math

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from tfdist_ext._src.data import messages
from tfdist_ext._src.data.parquet_reader.plan import Column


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


def innermost(kind: pa.DataType) -> tuple[int, pa.DataType]:
    """Returns the number of levels of lists, and the type of their values."""
    depth = 0
    while is_list(kind := plain_type(kind)):
        depth, kind = depth + 1, kind.value_type
    return depth, kind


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
        # Earlier releases of Arrow cannot compute with float16, so NumPy converts from and to it.
        if types.is_float16(array.type):
            array = pa.array(np.asarray(array).astype(np.float32), mask=_flags(array.is_null()))
        values = _cast(array, column)
        if column.dtype == "float16":
            return pa.array(np.asarray(_filled(values, column)).astype(np.float16))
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
            array = _in_microseconds(array)
        if types.is_floating(target):
            return _as_floats(array, column, source)
        if types.is_boolean(target) and (types.is_integer(source) or types.is_floating(source)):
            if not pc.all(pc.equal(array.cast(target).cast(source), array), min_count=0).as_py():
                raise pa.ArrowInvalid("a value is neither 0 nor 1")
        result = array.cast(target)
        if _is_text(source) and types.is_integer(target) and len(result.unique()) < len(array.unique()):
            raise pa.ArrowInvalid("different strings, such as '7' and '007', would become the same integer")
        return result
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
        other = "tf.int64 or tf.string" if types.is_floating(target) else "tf.string"
        raise ConversionError(
            f"column {column.name!r} cannot be converted from {source} to {column.dtype} ({error}). Correct the "
            f"values, or choose another dtype in `columns`, such as {other}."
        ) from None


def _is_text(kind: pa.DataType) -> bool:
    return "binary" in str(kind) or "string" in str(kind)


def _in_microseconds(array: pa.Array) -> pa.Array:
    kind = array.type
    counts = array.view(pa.int32() if kind.bit_width == 32 else pa.int64()).cast(pa.int64())
    unit = "day" if types.is_date32(kind) else "ms" if types.is_date64(kind) else kind.unit
    if unit == "ns":
        # Rounds down as Arrow does for INT96, whereas its cast rounds toward 1970.
        return pa.array(counts.fill_null(0).to_numpy() // 1000, mask=_flags(array.is_null()))
    return pc.multiply_checked(counts, {"day": 86_400 * 10**6, "s": 10**6, "ms": 1000, "us": 1}[unit])


def _as_floats(array: pa.Array, column: Column, source: pa.DataType) -> pa.Array:
    """Converts to float32 or, for the other float dtypes, to float64. Only narrow dtypes may round integers."""
    if types.is_decimal(source) or _is_text(source):
        # Arrow's direct cast of a decimal does not always give the nearest float.
        array = array.cast(pa.large_string())
    wide = array.cast(pa.float64(), safe=column.dtype == "float64")
    values, bits = np.asarray(wide), np.finfo(column.dtype).nmant + 1
    if (is_large := np.abs(values) >= 2.0**bits).any():
        with np.errstate(over="ignore"):
            if (np.isinf(values.astype(column.dtype)) & np.isfinite(values)).any():
                raise pa.ArrowInvalid("a value would become infinite")
        may_merge = types.is_decimal(source) or (types.is_integer(source) and column.dtype != "float64")
        if _is_text(source):
            may_merge = pc.any(
                pc.match_substring_regex(array.filter(pa.array(is_large)), r"^[+-]?\d+\.?0*$")
            ).as_py()
        if may_merge and column.dtype == "float64":
            raise pa.ArrowInvalid("integers beyond 2**53 would be rounded")
        if may_merge:
            messages.warn_once(
                f"Column {column.name!r} has integers of 2**{bits} or more, which tf.{column.dtype} rounds. If they "
                "are IDs, read them as tf.int64 or tf.string."
            )
    return wide.cast(pa.float32(), safe=False) if column.dtype == "float32" else wide


def _as_bytes(array: pa.Array) -> pa.Array:
    if types.is_floating(array.type):
        # pandas stores integers as floats if one is missing, and Arrow prints large floats with an exponent.
        integers = array.cast(pa.int64(), safe=False)
        is_whole = pc.equal(integers.cast(array.type, safe=False), array)
        array = pc.if_else(is_whole, integers.cast(pa.string()), array.cast(pa.string()))
    elif not _is_text(array.type):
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
