"""Fits parts of unequal sizes into collectives that require equal ones."""

from __future__ import annotations

from collections.abc import Sequence

# Padding of up to this share of a pack, or this many elements per rank, costs less than another collective.
_PADDING_SHARE = 0.02
_PADDING_ELEMENTS = 256


def plan_packs(lengths: Sequence[Sequence[int]], elements_per_pack: int) -> list[list[int]]:
    """Groups tensors from the last to the first. A pack grows until it is large enough and needs little padding.

    Args:
        lengths: For each tensor, the number of elements of each rank.
        elements_per_pack: The minimum size of all packs but the last.

    Example:
        >>> plan_packs([[8, 0], [0, 8], [4, 4]], elements_per_pack=8)
        [[2], [1, 0]]
    """
    packs: list[list[int]] = []
    totals: list[int] = []
    for index in reversed(range(len(lengths))):
        if not totals:
            packs.append([])
            totals = [0] * len(lengths[index])
        packs[-1].append(index)
        totals = [total + length for total, length in zip(totals, lengths[index], strict=True)]
        if sum(totals) >= max(elements_per_pack, max(totals) * len(totals) / (1 + _PADDING_SHARE)):
            totals = []
    return packs


def common_length(lengths: Sequence[int], excess_cost: int) -> int:
    """Returns the length to which the part of each rank is padded or cut, for the least traffic.

    Args:
        lengths: The number of elements of each rank.
        excess_cost: The traffic of an element that is cut off and sent separately, relative to the others.

    Example:
        >>> common_length([1000, 1001, 1000], excess_cost=1), common_length([1000, 9000, 1000], excess_cost=1)
        (1001, 1000)
    """
    overhead = max(_PADDING_SHARE * sum(lengths) / len(lengths), _PADDING_ELEMENTS)

    def traffic(common: int) -> float:
        excess = (excess_cost * (length - common) + overhead for length in lengths if length > common)
        return len(lengths) * common + sum(excess)

    return min(sorted({0, *lengths}, reverse=True), key=traffic)
