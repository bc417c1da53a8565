"""Describes which ranks of a group share a host."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Hashable, Iterable


@dataclasses.dataclass(frozen=True)
class Hosts:
    """The host of each rank.

    Hosts are numbered in the order of their first ranks, so a description does not depend on their names.

    Example:
        >>> hosts = Hosts.of(["b", "a", "b", "b"])
        >>> hosts.of_rank, hosts.members, hosts.among([3, 0]).count
        ((0, 1, 0, 0), ((0, 2, 3), (1,)), 1)
    """

    of_rank: tuple[int, ...]

    @classmethod
    def of(cls, labels: Iterable[Hashable]) -> Hosts:
        """Returns the description in which ranks with equal labels share a host."""
        numbers: dict[Hashable, int] = {}
        return cls(tuple(numbers.setdefault(label, len(numbers)) for label in labels))

    def among(self, ranks: Iterable[int]) -> Hosts:
        """Returns the description of a subgroup."""
        return Hosts.of(self.of_rank[rank] for rank in ranks)

    @functools.cached_property
    def members(self) -> tuple[tuple[int, ...], ...]:
        """The ranks of each host."""
        members: dict[int, list[int]] = {}
        for rank, host in enumerate(self.of_rank):
            members.setdefault(host, []).append(rank)
        return tuple(map(tuple, members.values()))

    @property
    def count(self) -> int:
        """The number of hosts."""
        return len(self.members)

    @functools.cached_property
    def most_members(self) -> int:
        """The largest number of ranks on one host."""
        return max(map(len, self.members))
