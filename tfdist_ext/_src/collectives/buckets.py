"""Which gradients travel in one message? Pure arithmetic, no TensorFlow."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from tfdist_ext._src.collectives.buffer_pool import ALIGNMENT_BYTES

# Large enough that the number of messages costs little, small enough that a large model's first message leaves while
# the rest of the backward pass runs. On 2 processes of one host, 2, 4 and 8 MiB could not be told apart.
DEFAULT_BYTES_PER_PACK = 4 * 1024 * 1024

# Between hosts, a smaller bucket saves less time on the link than its messages cost.
_SMALLEST_PACK_BYTES = 256 * 1024
_LEAST_NUM_PACKS = 16

# Segments start at multiples of the alignment, so that TensorFlow takes each one over without a copy.


def plan_buckets(
    dtypes: Sequence[str], num_bytes: Sequence[int | None], bytes_per_pack: int
) -> list[list[int]]:
    """Groups tensors into buckets of one dtype, from the last tensor to the first.

    Backward passes make the last layer's gradients first, so the first bucket can leave while the rest is
    being computed.

    Args:
        dtypes: Dtype name of each tensor.
        num_bytes: Size of each tensor; None where only the run knows it (counted as 0).
        bytes_per_pack: A bucket is closed when it holds at least this many bytes; 0 puts all tensors of a
            dtype into one.

    Returns:
        Lists of indices; every index once, in one fixed order.

    Raises:
        ValueError: `bytes_per_pack` is negative.

    Example:
        >>> plan_buckets(["float32"] * 3, [4, 4, 4], bytes_per_pack=8)
        [[2, 1], [0]]
    """
    if bytes_per_pack < 0:
        raise ValueError(f"Argument `bytes_per_pack` must be >= 0; received {bytes_per_pack}.")
    return _fill(dtypes, num_bytes, lambda _: bytes_per_pack or math.inf)


def plan_graded(dtypes: Sequence[str], num_bytes: Sequence[int], num_hosts: int) -> list[list[int]]:
    """Like `plan_buckets`, for links that limit the speed. The buckets are in the order of their completion.

    The link is idle until the first bucket is full, and nothing hides the transfer of the last one. So buckets grow
    from both ends, to a sixteenth of all bytes or to a full message for each host, but not beyond the default size.

    Example:
        >>> [len(bucket) for bucket in plan_graded(["float32"] * 64, [1 << 18] * 64, num_hosts=8)]
        [1, 2, 6, 8, 8, 8, 8, 8, 8, 4, 2, 1]
    """
    total = sum(num_bytes)
    largest = min(DEFAULT_BYTES_PER_PACK, max(total / _LEAST_NUM_PACKS, num_hosts * _SMALLEST_PACK_BYTES))

    def limit(before: int) -> float:
        return max(_SMALLEST_PACK_BYTES, min(largest, 2 * before, (total - before) / 2))

    return sorted(_fill(dtypes, num_bytes, limit), key=min, reverse=True)


def _fill(
    dtypes: Sequence[str], num_bytes: Sequence[int | None], limit: Callable[[int], float]
) -> list[list[int]]:
    """Closes a bucket when it reaches a limit, which depends on the number of bytes in closed buckets."""
    num_closed_bytes = 0
    open_buckets: dict[str, tuple[list[int], int]] = {}
    buckets: list[list[int]] = []
    for index in reversed(range(len(dtypes))):
        dtype = dtypes[index]
        if dtype not in open_buckets:
            bucket: list[int] = []
            buckets.append(bucket)
            open_buckets[dtype] = (bucket, 0)
        bucket, size = open_buckets[dtype]
        bucket.append(index)
        size += num_bytes[index] or 0
        open_buckets[dtype] = (bucket, size)
        if size >= limit(num_closed_bytes):
            num_closed_bytes += size
            del open_buckets[dtype]
    return buckets


def plan_packs(dtypes: Sequence[str], num_bytes: Sequence[int], bytes_per_pack: int) -> list[list[int]]:
    """Like `plan_buckets`, for devices, where joining tensors costs a copy: one that fills a pack is sent alone.

    The packs are in the order in which backpropagation completes them.

    Example:
        >>> plan_packs(["float32"] * 4, [8, 1, 8, 1], bytes_per_pack=8)
        [[2], [3, 1], [0]]
    """
    kinds = [
        f"alone {index}" if 0 < bytes_per_pack <= size else dtype
        for index, (dtype, size) in enumerate(zip(dtypes, num_bytes, strict=True))
    ]
    return sorted(plan_buckets(kinds, num_bytes, bytes_per_pack), key=min, reverse=True)


def segment_starts(lengths: Sequence[int], item_bytes: int) -> tuple[list[int], int]:
    """Lays arrays one after another in a buffer, each start aligned.

    Args:
        lengths: Number of items of each array.
        item_bytes: Bytes of an item.

    Returns:
        Pair of the starts and of the buffer's length, in items.

    Raises:
        ValueError: `item_bytes` does not divide the alignment.

    Example:
        >>> segment_starts([1, 20], item_bytes=4)
        ([0, 16], 48)
    """
    if item_bytes < 1 or ALIGNMENT_BYTES % item_bytes:
        raise ValueError(f"Argument `item_bytes` must divide {ALIGNMENT_BYTES}; received {item_bytes}.")
    step = ALIGNMENT_BYTES // item_bytes
    starts, position = [], 0
    for length in lengths:
        starts.append(position)
        position += -(-length // step) * step
    return starts, position
