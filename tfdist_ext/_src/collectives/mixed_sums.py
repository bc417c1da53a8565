"""Lets one all-reduce of floats also sum small arrays of other dtypes, such as seeds and moving statistics.

Each worker writes the bits of those arrays into its own row of a matrix of zeros, as integers below 2**16. The sum of
these matrices is exact, and holds the arrays of all workers.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

# Sending more than this takes longer than another message.
_MAX_BYTES = 64 << 10


def carrier_of(buckets: Sequence[Sequence[np.ndarray]], num_workers: int) -> tuple[int, list[int]]:
    """Returns the index of the largest bucket, and those of the buckets that travel in it. Each has one dtype.

    Example:
        >>> carrier_of([[np.zeros(2, "int64")], [np.zeros(99, "float32")]], num_workers=2)
        (1, [0])
    """
    sizes = [sum(array.nbytes for array in bucket) for bucket in buckets]
    carrier = sizes.index(max(sizes))
    dtype = buckets[carrier][0].dtype
    if dtype.char not in "fd":
        return carrier, []
    limit = _MAX_BYTES * 2 // (num_workers * dtype.itemsize)
    return carrier, [
        index
        for index, (bucket, size) in enumerate(zip(buckets, sizes, strict=True))
        if index != carrier and size <= limit and bucket[0].dtype.char in "fdilq"
    ]


def encode(bucket: Sequence[np.ndarray], dtype: np.dtype, rank: int, num_workers: int) -> np.ndarray:
    """Returns this worker's matrix for a bucket, in the carrier's dtype."""
    bits = np.concatenate(bucket, axis=None).view(np.uint16)
    matrix = np.zeros([num_workers, bits.size], dtype)
    matrix[rank] = bits
    return matrix


def decode(total: np.ndarray, bucket: Sequence[np.ndarray]) -> list[np.ndarray]:
    """Returns the sums of a bucket, given the sum of the workers' matrices."""
    dtype = bucket[0].dtype
    with np.errstate(all="ignore"):  # Adds in the order of the workers, on any processor.
        flat = np.add.accumulate(total.astype(np.uint16).view(dtype), dtype=dtype)[-1]
    sums, start = [], 0
    for array in bucket:
        sums.append(flat[start : start + array.size].reshape(array.shape))
        start += array.size
    return sums
