"""Trees over the ranks of a group that enter each host once.

One rank of each host is its gateway. The gateways form a tree across the hosts, and each is the root of a tree within
its host. Chunks of one buffer use trees with different roots and gateways, which spreads the work over all links and
all processes. Chains with every possible root form a ring.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tfdist_ext._src.collectives.hosts import Hosts

# Returns the position of the parent of a node. The root has position 0.
Shape = Callable[[int], int]


def chain(position: int) -> int:
    """Uses one peer in each direction."""
    return position - 1


def star(position: int) -> int:
    """Has a depth of one."""
    return 0


def binomial(position: int) -> int:
    """Has a logarithmic depth, and uses the same peers for every root."""
    return position - (1 << position.bit_length() - 1)


def binary(position: int) -> int:
    """Has a logarithmic depth and at most two children per node."""
    return (position - 1) // 2


class Node(NamedTuple):
    """The neighbors of a rank in one tree. The root has no parent."""

    parent: int | None
    local_children: tuple[int, ...]
    remote_children: tuple[int, ...]


@dataclasses.dataclass(frozen=True)
class Trees:
    """A tree for each root.

    Attributes:
        hosts: The host of each rank.
        across: The shape of the tree of gateways.
        within: The shape of the tree within a host.

    Example:
        >>> trees = Trees(Hosts.of("aabbcc"), chain, star)
        >>> trees.node(3, root=1)
        Node(parent=1, local_children=(2,), remote_children=(5,))
    """

    hosts: Hosts
    across: Shape
    within: Shape

    def node(self, rank: int, root: int, *, toward_root: bool = False) -> Node:
        """Returns the neighbors of a rank.

        Args:
            rank: The rank.
            root: The root of the tree.
            toward_root: Mirrors the tree, so that sums flow to the root over the same connections, in the same
                direction, as results flow from it.
        """
        members, direction = self.hosts.members, -1 if toward_root else 1
        host, root_host = self.hosts.of_rank[rank], self.hosts.of_rank[root]
        lane, local = members[root_host].index(root), members[host]
        parent, children = _neighbors(self.within, len(local), local.index(rank), lane, direction)
        local_children = tuple(local[child] for child in children)
        if parent is not None:
            return Node(local[parent], local_children, ())

        def gateway(of: int) -> int:
            return members[of][lane % len(members[of])]

        parent, children = _neighbors(self.across, len(members), host, root_host, direction)
        return Node(
            None if parent is None else gateway(parent), local_children, tuple(map(gateway, children))
        )


def _neighbors(
    shape: Shape, count: int, index: int, root: int, direction: int
) -> tuple[int | None, list[int]]:
    position = direction * (index - root) % count
    parent = (root + direction * shape(position)) % count if position else None
    return parent, [(root + direction * child) % count for child in _children(shape, count)[position]]


@functools.lru_cache
def _children(shape: Shape, count: int) -> Sequence[Sequence[int]]:
    children: list[list[int]] = [[] for _ in range(count)]
    for position in range(1, count):
        children[shape(position)].append(position)
    return children
