"""Names the fields of structs, maps and Spark vectors as columns, and extracts their values."""

from __future__ import annotations

import collections
from collections.abc import Iterator, Set
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from tfdist_ext._src.data.parquet_reader import arrays

_VECTOR_FIELDS = ["type", "size", "indices", "values"]
# A chunk of dense vectors of this size takes 256 MB.
_MAX_EXPANDED_SIZE = 2048


class Field(NamedTuple):
    """A column of a file, or a field at any depth of one.

    Attributes:
        path: The name of the column, and those of the fields that lead here.
        kind: Its type, within one list for each enclosing list or map.
        leaves: The indices of the Parquet columns that must be decoded for it.
    """

    path: tuple[str, ...]
    kind: pa.DataType
    leaves: tuple[int, ...]


def of_schema(schema: pa.Schema) -> dict[str, Field | None]:
    """Returns all fields by their dotted names; None for one that is ambiguous because a name is repeated."""
    found = list(_below(pa.struct(list(schema)), (), 0, 0, ()))
    paths = collections.Counter(field.path for field in found)
    names = collections.Counter(map(".".join, paths))
    named: dict[str, Field | None] = {}
    for field in found:
        name = ".".join(field.path)
        if names[name] > 1 and field.path[1:]:
            name = ".".join(f"`{part}`" for part in field.path)
        is_repeated = any(paths[field.path[: end + 1]] > 1 for end in range(len(field.path)))
        named[name] = None if is_repeated else field
    return named


def is_vector(kind: pa.DataType) -> bool:
    """Returns whether a type is the struct in which Spark ML stores dense and sparse vectors."""
    return (
        types.is_struct(kind)
        and [field.name for field in kind] == _VECTOR_FIELDS
        and types.is_integer(kind[0].type)
        and arrays.is_list(kind[3].type)
    )


def _children(kind: pa.DataType) -> list[tuple[str, pa.DataType]]:
    if types.is_map(kind):
        return [("key", kind.key_type), ("value", kind.item_type)]
    return [(field.name, field.type) for field in kind] if types.is_struct(kind) else []


def _num_leaves(kind: pa.DataType) -> int:
    return sum(_num_leaves(child) for _, child in _children(arrays.innermost(kind)[1])) or 1


def _below(
    kind: pa.DataType, path: tuple[str, ...], depth: int, first: int, needed: tuple[int, ...]
) -> Iterator[Field]:
    """Yields the fields of a type that is within `depth` lists, starts at leaf `first` and needs other leaves."""
    if isinstance(kind, pa.BaseExtensionType) or is_vector(kind):
        # Arrow cannot decode a part of an extension type, and a vector is recognized by all its fields.
        needed, kind = (*needed, *range(first, first + _num_leaves(kind))), arrays.plain_type(kind)
    if arrays.is_list(kind):
        yield from _below(kind.value_type, path, depth + 1, first, needed)
    elif types.is_map(kind):
        depth, needed = depth + 1, (*needed, *range(first, first + _num_leaves(kind.key_type)))
    for name, child in _children(kind):
        end, listed = first + _num_leaves(child), child
        for _ in range(depth):
            listed = pa.list_(listed)
        yield Field((*path, name), listed, (*needed, *range(first, end)))
        yield from _below(child, (*path, name), depth, first, needed)
        first = end


def extracted(array: pa.Array, path: tuple[str, ...], name: str, names: Set[str]) -> pa.Array:
    """Returns the field at a path within an array. It is null wherever one of its parents is.

    Args:
        array: A decoded column, or a part of one.
        path: The rest of `Field.path`.
        name: The dotted name of the field.
        names: Those of all fields that are read.

    Raises:
        arrays.ConversionError: A sparse vector cannot be read as requested.
    """
    if not path and not is_vector(arrays.innermost(array.type)[1]):
        return array
    if isinstance(array, pa.ExtensionArray):
        array = array.storage
    if types.is_map(array.type):
        offsets = array.offsets.to_numpy()
        entries = array.values[offsets[0] : offsets[-1]].field(int(path[0] == "value"))
        return _lists(array, np.diff(offsets), extracted(entries, path[1:], name, names))
    if arrays.is_list(array.type):
        return _lists(array, _lengths(array), extracted(array.flatten(), path, name, names))
    if not path:
        return _dense(array, name)
    if path == ("values",) and is_vector(array.type):
        vector = name.removesuffix(".values")
        if f"{vector}.indices" not in names and _is_sparse(array).any():
            raise arrays.ConversionError(
                f"column {name!r} has only the nonzero values of sparse Spark vectors. Read {vector!r} for dense "
                f"vectors, or add '{vector}.indices' to `columns`."
            )
    return extracted(pc.struct_field(array, [array.type.get_field_index(path[0])]), path[1:], name, names)


def _lengths(lists: pa.Array) -> np.ndarray:
    return np.asarray(pc.list_value_length(lists).fill_null(0))


def _lists(parent: pa.Array, lengths: np.ndarray, values: pa.Array) -> pa.Array:
    splits = np.concatenate([[0], np.cumsum(lengths, dtype=np.int64)])
    return pa.LargeListArray.from_arrays(splits, values, mask=parent.is_null())


def _is_sparse(vectors: pa.StructArray) -> np.ndarray:
    return np.asarray(pc.equal(vectors.flatten()[0], 0).fill_null(False))


def _dense(vectors: pa.StructArray, name: str) -> pa.Array:
    """Returns Spark vectors as lists. `VectorAssembler` stores each row in whichever form is smaller."""
    _, sizes, indices, values = vectors.flatten()
    if not (is_sparse := _is_sparse(vectors)).any():
        return values
    fix = f"Read '{name}.indices' and '{name}.values' instead."
    counts, sizes = _lengths(values), np.asarray(sizes.cast(pa.int64()).fill_null(-1))
    if (largest := sizes[is_sparse].max()) > _MAX_EXPANDED_SIZE:
        raise arrays.ConversionError(
            f"column {name!r} has sparse vectors of size {largest}, and only sizes up to {_MAX_EXPANDED_SIZE} are "
            f"converted to dense ones. {fix}"
        )
    invalid = arrays.ConversionError(
        f"column {name!r} has a sparse vector with an invalid size or index. {fix}"
    )
    indices, lengths = (
        indices.cast(pa.large_list(pa.int64())).filter(pa.array(is_sparse)),
        np.where(is_sparse, sizes, counts),
    )
    if (_lengths(indices) != counts[is_sparse]).any() or (lengths < 0).any():
        raise invalid
    rows = np.repeat(np.arange(len(vectors)), counts)
    places = np.arange(len(rows)) - (np.cumsum(counts) - counts)[rows]
    places[is_sparse[rows]] = indices.flatten().fill_null(-1)
    positions = (np.cumsum(lengths) - lengths)[rows] + places
    if ((places < 0) | (places >= lengths[rows])).any() or (np.diff(positions) <= 0).any():
        raise invalid
    stored = np.asarray(values.flatten())
    dense = np.zeros(lengths.sum(), stored.dtype)
    dense[positions] = stored
    return _lists(vectors, lengths, pa.array(dense))
