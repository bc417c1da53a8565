"""Exchanges many arrays whose lengths vary in one collective."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from tfdist_ext._src.collectives.process_group import ProcessGroup

_PADDING = np.zeros(8, np.uint8)


def all_to_all(
    group: ProcessGroup, outgoing: Sequence[Sequence[np.ndarray]], name: str
) -> list[Sequence[np.ndarray]]:
    """Sends `outgoing[rank]` to each rank, and returns what each sent here. Only first dimensions may differ."""
    own = outgoing[group.rank]
    packed = [_PADDING[:0] if rank == group.rank else _pack(arrays) for rank, arrays in enumerate(outgoing)]
    received = group.all_to_all(packed, name=f"{name} ({len(own)} arrays)")
    return [own if rank == group.rank else _unpack(data, own) for rank, data in enumerate(received)]


def all_gather(group: ProcessGroup, arrays: Sequence[np.ndarray], name: str) -> list[Sequence[np.ndarray]]:
    """Returns the arrays of each rank. Only first dimensions may differ."""
    received = group.all_gather(_pack(arrays), name=f"{name} ({len(arrays)} arrays)")
    return [_unpack(data, arrays) for data in received]


def concatenated(by_rank: Sequence[Sequence[np.ndarray]]) -> list[np.ndarray]:
    """Concatenates the corresponding arrays of all ranks."""
    return [np.concatenate(parts) for parts in zip(*by_rank, strict=True)]


def _is_sent_bare(arrays: Sequence[np.ndarray]) -> bool:
    """A single array is not copied. Its length follows from its size."""
    return len(arrays) == 1 and all(arrays[0].shape[1:])


def _pack(arrays: Sequence[np.ndarray]) -> np.ndarray:
    if _is_sent_bare(arrays):
        return np.ascontiguousarray(arrays[0]).reshape(-1).view(np.uint8)
    parts = []
    for array in (np.array([len(array) for array in arrays], np.int64), *arrays):
        parts += [np.ascontiguousarray(array).reshape(-1).view(np.uint8), _PADDING[: -array.nbytes % 8]]
    return np.concatenate(parts)


def _unpack(data: np.ndarray, like: Sequence[np.ndarray]) -> list[np.ndarray]:
    if not data.size:  # An absent elastic worker.
        return [template[:0] for template in like]
    if _is_sent_bare(like):
        return [data.view(like[0].dtype).reshape(-1, *like[0].shape[1:])]
    arrays, start = [], 8 * len(like)
    for length, template in zip(data[:start].view(np.int64).tolist(), like, strict=True):
        shape = (length, *template.shape[1:])
        size = math.prod(shape) * template.itemsize
        arrays.append(data[start : start + size].view(template.dtype).reshape(shape))
        start += size + -size % 8
    return arrays
