"""Cuts ranges of rows out of Arrow's buffers, as the arrays from which a graph builds its tensors."""

from __future__ import annotations

import itertools
import math
import operator
from collections.abc import Iterator, Sequence

import numpy as np
import pyarrow as pa

from tfdist_ext._src.data.parquet_reader.plan import Column

# Varints are padded to five bytes, so that all have one size.
_VARINT_SHIFTS = (0, 7, 14, 21, 28)
# Protobuf's encoding of `dtype: DT_STRING tensor_shape { dim { size:` and of `} } tensor_content:`.
_STRING_VECTOR, _TENSOR_CONTENT = b"\x08\x07\x12\x08\x12\x06\x08", b"\x22"


class Buffers:
    """Consecutive rows of one of `Plan.groups`.

    Args:
        arrays: The result of `arrays.converted` for each column of the group.
        column: Any column of the group.

    Attributes:
        splits: For each ragged dimension, its row splits. A ragged column is alone in its group.
        width: The number of values in the dense dimensions.
        values: `[columns, values]` numbers, or `[columns, values + 1]` offsets into `contents`.
        contents: The bytes of each column, if they are strings.
    """

    def __init__(self, arrays: Sequence[pa.Array], column: Column) -> None:
        self.splits: list[np.ndarray] = []
        self.width = math.prod(size for size in column.shape if size is not None)
        for size in column.shape:
            if size is None:
                offsets = arrays[0].offsets.to_numpy()
                self.splits.append(offsets - offsets[0])
            arrays = [array.flatten() for array in arrays]
        self.contents: list[memoryview] = []
        if column.dtype == "string":
            self.contents = [memoryview(array.buffers()[2] or b"") for array in arrays]
        self.values = np.stack([_offsets(one) if self.contents else one.to_numpy(False) for one in arrays])


def outputs(ranges: Sequence[tuple[Buffers, int, int]]) -> Iterator[np.ndarray]:
    """Yields a group's arrays of `Plan.output_dtypes`, given the start and stop of each range of its rows."""
    for level in range(len(ranges[0][0].splits)):
        splits = [one.splits[level][start : stop + 1] for one, start, stop in ranges]
        yield np.cumsum(np.concatenate([[0], *map(np.diff, splits)]))
        ranges = [(one, part[0], part[-1]) for (one, _, _), part in zip(ranges, splits, strict=True)]
    ranges = [(one, start * one.width, stop * one.width) for one, start, stop in ranges]
    if not ranges[0][0].contents:
        yield np.concatenate([one.values[:, start:stop] for one, start, stop in ranges], 1)
        return
    lengths = [one.values[:, start + 1 : stop + 1] - one.values[:, start:stop] for one, start, stop in ranges]
    contents = [
        map(
            operator.getitem,
            one.contents,
            map(slice, one.values[:, start].tolist(), one.values[:, stop].tolist()),
        )
        for one, start, stop in ranges
    ]
    by_column = [*itertools.chain(*zip(*contents, strict=True))]
    # As an object, because NumPy's own strings drop trailing zero bytes.
    yield np.array(_tensor_proto(np.concatenate(lengths, 1).ravel(), by_column), object)


def _offsets(strings: pa.Array) -> np.ndarray:
    dtype = np.dtype(np.int64 if strings.type == pa.large_binary() else np.int32)
    return np.frombuffer(strings.buffers()[1], dtype, len(strings) + 1, dtype.itemsize * strings.offset)


def _tensor_proto(lengths: np.ndarray, contents: Sequence[memoryview]) -> bytes:
    """Serializes a vector of strings without a Python object for each; parsing it is faster than `tf.strings.substr`.

    The field `tensor_content` of such a `TensorProto` holds all lengths as varints, followed by all bytes.
    """
    if lengths.max(initial=0) < 0x80:
        varints = lengths.astype(np.uint8)
    else:
        varints = ((lengths[:, None] >> _VARINT_SHIFTS) & 0x7F).astype(np.uint8)
        varints[:, :-1] |= 0x80
    size = varints.size + sum(map(len, contents))
    return b"".join(
        [_STRING_VECTOR, _varint(len(lengths)), _TENSOR_CONTENT, _varint(size), varints.data, *contents]
    )


def _varint(number: int) -> bytes:
    return bytes([number >> shift & 0x7F | 0x80 for shift in _VARINT_SHIFTS[:-1]] + [number >> 28])
