"""Inspects the files of a dataset, and decides the dtype, shape and default of each column."""

from __future__ import annotations

import numbers
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import tensorflow as tf
from pyarrow import types

from tfdist_ext._src.data.parquet_reader import arrays, fields, files, listing, partition_types, storage
from tfdist_ext._src.data.parquet_reader.plan import FILE_COLUMN, ROW_COLUMN, Column, File, UnreadableError

_DTYPES = re.compile(r"bool|string|u?int\d+|float(16|32|64)")
_PANDAS_INDEX = re.compile(r"__index_level_\d+__")


class _Table(NamedTuple):
    """A file with the types of its columns and their fields; None for a repeated name."""

    file: File
    types: dict[str, pa.DataType | None]
    vector_fields: set[str]


def inspect(
    patterns: Sequence[str], requested: Mapping[str, object] | None, defaults: Mapping[object, object]
) -> tuple[list[File], list[Column]]:
    """Returns the files that have rows, and the columns. See `parquet` for the arguments and errors."""
    tables = [table for table in storage.in_parallel(_table, listing.find(patterns)) if table.file.blocks]
    if not tables:
        location = ", ".join(patterns[:3]) + (", ..." if patterns[3:] else "")
        raise UnreadableError(location, "there are no rows. Check the job that wrote the files.")
    _add_partitions(tables, requested)
    names = sorted({name for table in tables for name in table.types})
    if requested is None:
        requested = dict.fromkeys(_default_names(tables))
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
    kinds = {name: field and field.kind for name, field in footer.columns.items()}
    named = {name: field for name, field in footer.columns.items() if field}
    vectors = {field.path for field in named.values() if fields.is_vector(arrays.innermost(field.kind)[1])}
    vector_fields = {name for name, field in named.items() if field.path[:-1] in vectors}
    return _Table(File(path=path, fingerprint=footer.fingerprint, blocks=footer.blocks), kinds, vector_fields)


def _default_names(tables: Sequence[_Table]) -> list[str]:
    """Returns all columns, with the fields of structs and maps in their place."""
    parents, untyped, others = set[str](), set[str](), set[str]()
    for name, kind in {
        pair for one in tables for pair in one.types.items() if pair[0] not in one.vector_fields
    }:
        leaf = pa.null() if kind is None else _leaf(kind)[1]
        (parents if types.is_nested(leaf) else untyped if types.is_null(leaf) else others).add(name)
    return sorted(name for name in others | (untyped - parents) if not _PANDAS_INDEX.fullmatch(name))


def _add_partitions(tables: Sequence[_Table], requested: Mapping[str, object] | None) -> None:
    partitions = {table.file.path: listing.partitions(table.file.path) for table in tables}
    for name in {name for one in partitions.values() for name in one}:
        members = [one for one in tables if name in partitions[one.file.path] and name not in one.types]
        paths, kind = [table.file.path for table in members], pa.string()
        if requested is None or name in requested:
            dtype, _ = _requested(name, (requested or {}).get(name))
            if dtype is None:
                kind = partition_types.inferred(name, paths)
            elif "int" in dtype:
                # Converting the values together shows whether two of them would merge.
                values = pa.array([partitions[path][name] for path in paths], kind)
                try:
                    arrays.converted(values, Column(name=name, dtype=dtype, shape=[], default=0))
                except arrays.ConversionError as error:
                    raise UnreadableError(f"the folders {name}=*", str(error)) from None
        for table in members:
            is_null = partitions[table.file.path][name] is None and len(members) < len(tables)
            table.types[name] = pa.null() if is_null else kind


def _check_missing(name: str, defaults: Mapping[object, object], tables: Sequence[_Table]) -> None:
    """Raises `UnreadableError` unless a column may be read as nulls from the files that lack it."""
    if not (lacking := [table for table in tables if name not in table.types]):
        return
    # A name that occurs beside this one, or has its own default, is another column.
    others = set[str]().union(*(table.types for table in lacking))
    others = others.difference(defaults, *(table.types for table in tables if name in table.types))
    variants = sorted(other for other in others if _normalized(other) == _normalized(name))
    for table in lacking:
        for variant in filter(table.types.__contains__, variants):
            raise UnreadableError(
                table.file.path,
                f"it spells the column {name!r} as {variant!r}. Rename it, or give both names in `columns` and "
                "`defaults` and combine them in `map`.",
            )
        kinds = (table.types.get(name[: dot.start()]) for dot in re.finditer(r"\.", name))
        parents = [_leaf(kind) for kind in kinds if kind is not None]
        if any(types.is_map(leaf) or (depth and types.is_struct(leaf)) for depth, leaf in parents):
            raise UnreadableError(
                table.file.path,
                f"its lists lack the field {name!r}, which other files have, and `defaults` cannot add a field to "
                "their items. Leave it out of `columns`, or write the file with that field.",
            )
        # Writers that infer types store a struct without its fields if it is null in all rows.
        if name not in defaults and not any(types.is_null(leaf) for _, leaf in parents):
            raise UnreadableError(
                table.file.path,
                f"it lacks the column {name!r}, which other files have. Leave it out of `columns`, or give it a "
                f"value with `defaults={{{name!r}: ...}}`.",
            )


def _normalized(name: str) -> str:
    return re.sub(r"[\s_-]", "", name).casefold()


def _column(name: str, spec: object, defaults: Mapping[object, object], tables: Sequence[_Table]) -> Column:
    dtype, shape = _requested(name, spec)
    _check_missing(name, defaults, tables)
    paths: dict[pa.DataType, str] = {}
    for table in tables:
        if name not in table.types:
            continue
        if (kind := table.types[name]) is None:
            raise UnreadableError(table.file.path, f"it has several columns named {name!r}. Rename them.")
        paths.setdefault(kind, table.file.path)
    leaves = {kind: _leaf(kind) for kind in paths}
    if shape is None:
        shape = [None] * max(depth for depth, _ in leaves.values())
    for kind, (depth, leaf) in leaves.items():
        if types.is_nested(leaf):
            inner = [one for one in _default_names(tables) if one.replace("`", "").startswith(f"{name}.")]
            raise UnreadableError(
                paths[kind],
                f"column {name!r} has the unsupported type {kind}. Leave it out of `columns`, or select its fields "
                f"by name: {inner[:100]}.",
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
    """Returns `arrays.innermost`, with a Spark vector as the list of its values."""
    depth, kind = arrays.innermost(kind)
    if fields.is_vector(kind):
        return depth + 1, kind.field("values").type.value_type
    return depth, kind


def _common_dtype(name: str, paths: Mapping[pa.DataType, str]) -> str:
    """Returns the dtype that holds the values of all files exactly."""
    has_integers = any(types.is_decimal(kind) and kind.scale <= 0 for kind in paths)
    example = "tf.int64" if has_integers else "tf.float64"
    fix = f"Choose its dtype, as in `columns={{{name!r}: {example}}}` or `tf.string`."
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
