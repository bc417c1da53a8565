"""Inspects the files of a dataset, and decides the dtype, shape and default of each column."""

from __future__ import annotations

import concurrent.futures
import numbers
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import tensorflow as tf
from pyarrow import types

from tfdist_ext.data.parquet_reader import arrays, files, listing
from tfdist_ext.data.parquet_reader.plan import FILE_COLUMN, ROW_COLUMN, Column, File, UnreadableError

_DTYPES = re.compile(r"bool|string|u?int\d+|float(16|32|64)")
_PANDAS_INDEX = re.compile(r"__index_level_\d+__")
_NUM_THREADS = 16


class _Table(NamedTuple):
    """A file with the types of its columns; see `files.Footer`."""

    file: File
    types: dict[str, pa.DataType | None]


def inspect(
    patterns: Sequence[str], requested: Mapping[str, object] | None, defaults: Mapping[object, object]
) -> tuple[list[File], list[Column]]:
    """Returns the files that have rows, and the columns. See `parquet` for the arguments and errors."""
    paths = [path for pattern in patterns for path in listing.find(pattern)]
    with concurrent.futures.ThreadPoolExecutor(_NUM_THREADS) as pool:
        tables = [table for table in pool.map(_table, paths) if table.file.blocks]
    if not tables:
        location = ", ".join(patterns[:3]) + (", ..." if patterns[3:] else "")
        raise UnreadableError(location, "there are no rows. Check the job that wrote the files.")
    _add_partitions(tables)
    names = sorted({name for table in tables for name in table.types})
    if requested is None:
        requested = {name: None for name in names if not _PANDAS_INDEX.fullmatch(name)}
    for table in tables:
        table.types.update({FILE_COLUMN: pa.string(), ROW_COLUMN: pa.int64()})
    if unknown := [name for name in requested if name not in (*names, FILE_COLUMN, ROW_COLUMN)]:
        raise UnreadableError(
            tables[0].file.path,
            f"no file has the columns {unknown}. Choose among {names[:100]}{' and others' * (len(names) > 100)}.",
        )
    if unused := [key for key in defaults if not isinstance(key, tf.DType) and key not in requested]:
        raise ValueError(
            f"The keys of `defaults` must be dtypes or columns that are read; received {unused}."
        )
    columns = [_column(name, spec, defaults, tables) for name, spec in requested.items()]
    return [table.file for table in tables], columns


def _table(path: str) -> _Table:
    footer = files.read_footer(path)
    return _Table(File(path=path, fingerprint=footer.fingerprint, blocks=footer.blocks), dict(footer.types))


def _add_partitions(tables: Sequence[_Table]) -> None:
    partitions = [listing.partitions(table.file.path) for table in tables]
    for name in {name for one in partitions for name in one}:
        values = {value for one in partitions if (value := one.get(name)) is not None}
        # A value such as `007` remains a string.
        is_integer = all(re.fullmatch("0|-?[1-9][0-9]{0,17}", value) for value in values)
        is_boolean = {value.lower() for value in values} <= {"true", "false"}
        kind = pa.int64() if is_integer else pa.bool_() if is_boolean else pa.string()
        for table, one in zip(tables, partitions, strict=True):
            if name in one and name not in table.types:
                table.types[name] = pa.null() if one[name] is None else kind


def _column(name: str, spec: object, defaults: Mapping[object, object], tables: Sequence[_Table]) -> Column:
    dtype, shape = _requested(name, spec)
    paths: dict[pa.DataType, str] = {}
    for table in tables:
        if name not in table.types:
            if name not in defaults:
                raise UnreadableError(
                    table.file.path,
                    f"it lacks the column {name!r}, which other files have. Leave it out of `columns`, or give it a "
                    f"value with `defaults={{{name!r}: ...}}`.",
                )
        elif (kind := table.types[name]) is None:
            raise UnreadableError(table.file.path, f"it has several columns named {name!r}. Rename them.")
        else:
            paths.setdefault(kind, table.file.path)
    leaves = {kind: _leaf(kind) for kind in paths}
    if shape is None:
        shape = [None] * max(depth for depth, _ in leaves.values())
    for kind, (depth, leaf) in leaves.items():
        if types.is_nested(leaf):
            raise UnreadableError(
                paths[kind],
                f"column {name!r} has the unsupported type {kind}. Leave it out of `columns`, or write its fields "
                "as separate columns.",
            )
        is_optional = not depth and shape == [None] and not isinstance(spec, tf.DType | None)
        if depth != len(shape) and not is_optional and not (types.is_null(leaf) and depth < len(shape)):
            raise UnreadableError(
                paths[kind],
                f"column {name!r} has the type {kind}, but `columns` or another file gives it the shape {shape}. "
                "Use one dimension for each level of lists.",
            )
    dtype = dtype or _common_dtype(name, {leaf: paths[kind] for kind, (_, leaf) in leaves.items()})
    default = defaults.get(name, defaults.get(tf.as_dtype(dtype)))
    return Column(name=name, dtype=dtype, shape=shape, default=_checked_default(name, dtype, default))


def _requested(name: str, spec: object) -> tuple[str | None, list[int | None] | None]:
    """Returns the dtype and the shape that a value of `columns` specifies."""
    if spec is None:
        return None, None
    if isinstance(spec, tf.DType) and _DTYPES.fullmatch(spec.name):
        return spec.name, None
    if isinstance(spec, tf.TensorSpec | tf.RaggedTensorSpec) and spec.shape.rank is not None:
        shape = spec.shape.as_list()
        if _DTYPES.fullmatch(spec.dtype.name) and None not in shape[shape.count(None) :]:
            return spec.dtype.name, shape
    raise ValueError(
        f"`columns[{name!r}]` must be None, a boolean, integer, float or string dtype, or the tf.TensorSpec of one "
        f"example with its ragged dimensions first; received {spec!r}."
    )


def _leaf(kind: pa.DataType) -> tuple[int, pa.DataType]:
    """Returns the number of levels of lists, and the type of their values."""
    depth = 0
    while arrays.is_list(kind := arrays.plain_type(kind)):
        depth, kind = depth + 1, kind.value_type
    return depth, kind


def _common_dtype(name: str, paths: Mapping[pa.DataType, str]) -> str:
    """Returns the dtype that holds the values of all files exactly."""
    fix = f"Choose its dtype, as in `columns={{{name!r}: tf.float64}}` or `tf.string`."
    families: dict[str, pa.DataType] = {}
    numeric = []
    for kind, path in paths.items():
        if types.is_integer(kind) or types.is_floating(kind):
            numeric.append(f"float{kind.bit_width}" if types.is_floating(kind) else str(kind))
            families["number"] = kind
        elif types.is_decimal(kind):
            raise UnreadableError(path, f"column {name!r} has the type {kind}, which TensorFlow lacks. {fix}")
        elif not types.is_null(kind):
            families[
                "bool" if types.is_boolean(kind) else "int64" if types.is_temporal(kind) else "string"
            ] = kind
    if not families:
        raise UnreadableError(
            next(iter(paths.values())), f"column {name!r} has only nulls and no type. {fix}"
        )
    first, *others = families.values()
    if others:
        problem = f"column {name!r} has the type {others[0]}, but {first} in {paths[first]}. {fix}"
        raise UnreadableError(paths[others[0]], problem)
    return np.result_type(*numeric).name if numeric else next(iter(families))


def _checked_default(name: str, dtype: str, value: object) -> bool | int | float | str | None:
    if value is None:
        return None
    if dtype == "string":
        if isinstance(value, str | bytes):
            return (value.encode() if isinstance(value, str) else value).decode("latin-1")
    elif isinstance(value, numbers.Real | np.bool_):
        if "float" in dtype:
            return float(value)
        low, high = (0, 1) if dtype == "bool" else (np.iinfo(dtype).min, np.iinfo(dtype).max)
        if float(value).is_integer() and low <= (whole := int(np.asarray(value, object).item())) <= high:
            return np.asarray(whole, dtype).item()
    raise ValueError(f"The default of column {name!r} must be a scalar of dtype {dtype}; received {value!r}.")
