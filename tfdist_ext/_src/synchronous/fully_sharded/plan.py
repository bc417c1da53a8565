"""Decides which weights travel together, and when each gather starts."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping
from typing import NamedTuple


class Read(NamedTuple):
    """A read of a sharded weight.

    Attributes:
        num_bytes: The size of the whole weight.
        available: The first position at which its shard has the value that was read.
    """

    num_bytes: int
    available: int = 0


@dataclasses.dataclass
class Gather:
    """Some weights that are gathered together. Positions count the operations of a step in their order.

    Attributes:
        begin: The position before which it starts.
        uses: The positions that use its results. It finishes before the first.
        reads: The keys of its weights.
    """

    begin: int
    uses: list[int] = dataclasses.field(default_factory=list)
    reads: list[int] = dataclasses.field(default_factory=list)


def plan_gathers(
    uses: Mapping[int, Iterable[int]], reads: Mapping[int, Read], bytes_per_pack: int
) -> list[Gather]:
    """Fuses the weights of consecutive uses up to a size, and starts each gather while the one before is in use.

    Args:
        uses: The keys of the reads that the operation at each position needs.
        reads: The reads by key.
        bytes_per_pack: A gather takes no further weights once it holds so many bytes.

    Example:
        >>> first, second = plan_gathers({3: [0], 5: [1], 6: [1], 9: [0]}, {0: Read(4), 1: Read(8)}, 4)[:2]
        >>> first, second
        (Gather(begin=3, uses=[3], reads=[0]), Gather(begin=3, uses=[5, 6], reads=[1]))
    """
    gathers: list[Gather] = []
    size = 0
    for position, keys in sorted(uses.items()):
        available = max(reads[key].available for key in keys)
        last = gathers[-1] if gathers else None
        if last is None or available > last.begin or (size >= bytes_per_pack and set(keys) - set(last.reads)):
            gathers.append(Gather(begin=position if last is None else max(last.uses[0], available)))
            size = 0
        gathers[-1].uses.append(position)
        for key in sorted(set(keys) - set(gathers[-1].reads)):
            gathers[-1].reads.append(key)
            size += reads[key].num_bytes
    return gathers
