"""Computes fingerprints of tensors and lookup tables, so that workers can compare them without transferring them."""

from __future__ import annotations

import hashlib
import weakref

import numpy as np
import tensorflow as tf

CHUNK_BYTES = 16 << 20
"""Amount of a tensor that is held in host memory at a time."""

# Up to this number of elements, hashing in Python is cheaper than dispatching operations.
_SMALL_SIZE = 1 << 14
# Keyed by identity, because variables and tensors are not hashable.
_excluded: weakref.WeakValueDictionary[int, object] = weakref.WeakValueDictionary()


def exclude(value: object) -> None:
    """Excludes an object from comparisons between workers for as long as it lives."""
    _excluded[id(value)] = value


def is_excluded(value: object) -> bool:
    """Returns whether `exclude` was called on an object."""
    return id(value) in _excluded


def of_bytes(content: bytes) -> str:
    """Returns a 64-bit fingerprint as a hexadecimal string."""
    return hashlib.blake2b(content, digest_size=8).hexdigest()


def of_tensor(tensor: tf.Tensor) -> str:
    """Returns a fingerprint of all elements of an eager tensor, in order."""
    size, step = tensor.shape.num_elements(), CHUNK_BYTES // (tensor.dtype.size or 1)
    if size <= _SMALL_SIZE and tensor.dtype != tf.string:
        return of_bytes(tensor.numpy().tobytes())
    parts = []
    for start in range(0, size, step):
        # Aligned slices of a vector share its buffer.
        chunk = tensor if size <= step else tf.reshape(tensor, [-1])[start : start + step]
        parts.append(of_rows(chunk, 1).tobytes())
    return of_bytes(b"".join(parts))


def of_table(handle: tf.Tensor, key_dtype: tf.DType, value_dtype: tf.DType) -> str:
    """Returns the size of a lookup table and a fingerprint that does not depend on the order of insertion."""
    size = int(tf.raw_ops.LookupTableSizeV2(table_handle=handle))
    if not size:
        return "empty"
    columns = tf.raw_ops.LookupTableExportV2(table_handle=handle, Tkeys=key_dtype, Tvalues=value_dtype)
    num_rows = columns[0].shape[0]
    pairs = np.concatenate([of_rows(column, num_rows) for column in columns], axis=1)
    total = of_rows(pairs, num_rows).view(np.uint64).sum()
    return f"{size} entries with fingerprint {int(total):016x}"


def of_rows(tensor: tf.Tensor, num_rows: int) -> np.ndarray:
    """Returns eight bytes for each row of a tensor."""
    rows = tf.reshape(tensor, [num_rows, -1])
    with tf.device("/CPU:0"):
        return tf.fingerprint(rows).numpy()
