"""Lists the slices in which a TensorFlow bundle stores its tensors, so that they can be read one at a time.

TensorFlow has no API for this. Given a range of rows, `RestoreV2` loads every stored slice that overlaps it, after a
check that is quadratic in their number. Given the index key of a slice, it reads and verifies only that slice.
The index is an uncompressed LevelDB table (`tensorflow/core/util/tensor_bundle/tensor_bundle.h`).
"""

from __future__ import annotations

import hashlib
import pathlib
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

import tensorflow as tf

from tfdist_ext._src.base import compat

_FOOTER_BYTES = 48


class StoredSlice(NamedTuple):
    """Rows `start` to `stop` of a tensor, stored under `key` in the bundle `prefix`. A scalar counts as one row.

    `changes` takes the stored rows and `start`, and applies the incremental checkpoints that were saved since.
    """

    prefix: str
    key: bytes
    dtype: tf.DType
    start: int
    stop: int
    changes: Callable[[tf.Tensor, int], tf.Tensor] | None = None

    def read(self, device: str = "/device:CPU:0") -> tf.Tensor:
        """Reads the rows on a device, and verifies their checksum."""
        with tf.device(device):
            (value,) = tf.raw_ops.RestoreV2(
                prefix=self.prefix, tensor_names=[self.key], shape_and_slices=[""], dtypes=[self.dtype]
            )
        return value if self.changes is None else self.changes(value, self.start)


def bundle_slices(prefix: str, keys: Collection[str] | None = None) -> dict[str, list[StoredSlice]]:
    """Returns the slices of each tensor, or of `keys`, in row order; one for a tensor that is not sliced by rows.

    Raises:
        tf.errors.DataLossError: The index is damaged, or rows are missing.
    """
    if keys is not None and not keys:
        return {}
    names = tf.train.load_checkpoint(prefix).get_variable_to_shape_map()  # Verifies the index.
    entries = dict(_table_items(pathlib.Path(f"{prefix}.index").read_bytes()))
    return {name: _slices(prefix, name.encode(), entries[name.encode()]) for name in keys or names}


def content_digest(prefix: str) -> str:
    """Returns a digest of the keys, types and checksums of a bundle's tensors, however its files divide them."""
    digest = hashlib.sha256()
    for key, serialized in _table_items(pathlib.Path(f"{prefix}.index").read_bytes()):
        if key:  # The header has the number of files.
            entry = compat.BundleEntry.FromString(serialized)
            entry.shard_id = entry.offset = 0
            digest.update(key + entry.SerializeToString())
    return digest.hexdigest()


def _slices(prefix: str, name: bytes, serialized: bytes) -> list[StoredSlice]:
    entry = compat.BundleEntry.FromString(serialized)
    dtype, num_rows = tf.as_dtype(entry.dtype), entry.shape.dim[0].size if entry.shape.dim else 1
    slices = sorted([(axis.start, axis.length or -1) for axis in one.extent] for one in entry.slices)
    if not slices or any(start for extents in slices for start, _ in extents[1:]):
        return [StoredSlice(prefix, name, dtype, 0, num_rows)]
    found = [StoredSlice(prefix, _slice_key(name, one), dtype, one[0][0], sum(one[0])) for one in slices]
    if [0, *(one.stop for one in found)] != [*(one.start for one in found), num_rows]:
        raise tf.errors.DataLossError(None, None, f"Rows of {name.decode()} are missing in {prefix}.")
    return found


def _slice_key(name: bytes, extents: list[tuple[int, int]]) -> bytes:
    """Returns the result of TensorFlow's `EncodeTensorNameSlice`."""
    key = b"\0" + name + b"\0\1\1" + bytes([len(extents)])
    for number in (number for extent in extents for number in extent):
        size = number.bit_length() // 7 + 1
        key += (number + ((2**size - 1) << (7 * size))).to_bytes(size, "big")
    return key


def _table_items(table: bytes) -> Iterator[tuple[bytes, bytes]]:
    (_, _, offset, size), _ = _varints(table, len(table) - _FOOTER_BYTES, 4)
    for _, handle in _block_items(table[offset : offset + size]):
        (start, length), _ = _varints(handle, 0, 2)
        yield from _block_items(table[start : start + length])


def _block_items(block: bytes) -> Iterator[tuple[bytes, bytes]]:
    num_restarts = int.from_bytes(block[-4:], "little")
    key, position = b"", 0
    while position < len(block) - 4 * (num_restarts + 1):
        (shared, added, size), position = _varints(block, position, 3)
        key = key[:shared] + block[position : position + added]
        position += added + size
        yield key, block[position - size : position]


def _varints(data: bytes, position: int, count: int) -> tuple[list[int], int]:
    numbers: list[int] = []
    number = shift = 0
    while len(numbers) < count:
        number |= (data[position] & 0x7F) << shift
        shift += 7
        if data[position] < 0x80:
            numbers.append(number)
            number = shift = 0
        position += 1
    return numbers, position
