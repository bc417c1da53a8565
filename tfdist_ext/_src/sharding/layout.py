"""Assigns the rows of a table to shards, in blocks that checkpoints can store as slices of the table."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from tfdist_ext._src.sharding.optimizer_plan import even_sizes

# Blocks of a multiple of this many rows start on 64-byte boundaries, where TensorFlow slices without copying.
ALIGNED_ROWS = 32


class Block(NamedTuple):
    """`size` consecutive rows, from row `start` of the table and from row `offset` of shard `shard`."""

    shard: int
    start: int
    offset: int
    size: int


class RowLayout:
    """The shard of each row. Within a shard, rows keep their order.

    Args:
        num_shards: Number of shards, some of which may be empty.
        runs: Pairs of a shard and a number of rows, in table order.

    Attributes:
        num_rows: Rows of the table.
        shard_sizes: Rows of each shard.
        blocks: The non-empty blocks, in table order.
        starts: First row of each block.
        owners: Shard of each block.
        shifts: For each block, the row in the shard minus the row in the table.
    """

    def __init__(self, num_shards: int, runs: Iterable[tuple[int, int]]):
        self.num_rows = 0
        self.shard_sizes = [0] * num_shards
        self.blocks: list[Block] = []
        for shard, size in runs:
            if self.blocks and self.blocks[-1].shard == shard:
                _, start, offset, before = self.blocks.pop()
                self.blocks.append(Block(shard, start, offset, before + size))
            elif size:
                self.blocks.append(Block(shard, self.num_rows, self.shard_sizes[shard], size))
            self.num_rows += size
            self.shard_sizes[shard] += size
        self.owners, self.starts, offsets, _ = np.array(self.blocks, np.int64).reshape(-1, 4).T.copy()
        self.shifts = offsets - self.starts

    @classmethod
    def contiguous(cls, shard_sizes: Sequence[int]) -> RowLayout:
        """Returns the layout of `tf.distribute`: one block per shard."""
        return cls(len(shard_sizes), enumerate(shard_sizes))

    @classmethod
    def interleaved(cls, num_rows: int, num_shards: int) -> RowLayout:
        """Returns a layout that balances lookups when low IDs are the most frequent.

        Blocks are dealt to the shards forwards and then backwards, which cancels the decline in frequency within
        such a round. Their size doubles after each round, so a shard has a logarithmic number of them.
        """
        order = [*range(num_shards), *reversed(range(num_shards))]
        runs, size, left = [], ALIGNED_ROWS, num_rows
        while size := min(size, left // len(order) // ALIGNED_ROWS * ALIGNED_ROWS):
            runs += [(shard, size) for shard in order]
            left -= size * len(order)
            size *= 2
        runs += [(shard, left // num_shards + (shard < left % num_shards)) for shard in range(num_shards)]
        return cls(num_shards, runs)

    def rotated(self, first: int) -> RowLayout:
        """Returns this layout with shard `first` in the place of shard 0, and so on."""
        count = len(self.shard_sizes)
        return RowLayout(count, (((block.shard + first) % count, block.size) for block in self.blocks))

    def locate(self, ids: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Returns the shard of each ID in `[0, num_rows)`, and its row in that shard."""
        block = np.searchsorted(self.starts, ids, side="right") - 1
        return self.owners[block], ids + self.shifts[block]

    def blocks_of(self, shard: int, max_rows: int | None = None) -> Iterator[Block]:
        """Yields the blocks of a shard in order, with those above `max_rows` split."""
        step = max(1, self.num_rows if max_rows is None else max_rows)
        step = step // ALIGNED_ROWS * ALIGNED_ROWS or step
        for owner, start, offset, size in self.blocks:
            for done in range(0, size if owner == shard else 0, step):
                yield Block(shard, start + done, offset + done, min(step, size - done))


@dataclasses.dataclass(frozen=True, eq=False)
class Partitions:
    """Divides the rows of some variables into `count` equal parts each. Corresponding parts are on the same task."""

    count: int

    def layout(self, num_rows: int, num_shards: int) -> RowLayout:
        """Returns the layout of one of these variables."""
        return RowLayout.contiguous(
            [size * num_rows // self.count for size in even_sizes(self.count, num_shards)]
        )
