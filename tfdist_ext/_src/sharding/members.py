"""Describes the named tables that one variable holds one after another, and divides them among shards."""

from __future__ import annotations

import dataclasses
import functools
import math
import weakref
from collections.abc import Sequence

import numpy as np

from tfdist_ext._src.sharding.layout import ALIGNED_ROWS, Partitions, RowLayout
from tfdist_ext._src.sharding.optimizer_plan import even_sizes

# A checkpoint has a slice for each block, and TensorFlow's reader is quadratic in the slices of a tensor.
_MAX_BLOCKS = 512
# The tables beyond that limit are dealt out in pieces of at most this fraction of a shard.
_PIECE = 0.05

_by_variable: dict[int, Members] = {}


@dataclasses.dataclass(frozen=True, eq=False)
class Members(Partitions):
    """The tables of a stack. `count` is the sum of their `units`.

    Attributes:
        layer: The name of their layer, for messages.
        names: The name of each table.
        sizes: Its rows.
        units: Its partitions if it takes raw IDs, else its rows.
        has_keys: Whether the tables take raw IDs.

    Example:
        >>> members = Members.of("features", ["items", "users"], [6, 4], partitions=[2, 1])
        >>> members.bounds(10), members.bounds(3), members.layout(10, num_shards=2).shard_sizes
        (array([ 0,  6, 10]), array([0, 2, 3]), [7, 3])
    """

    layer: str
    names: Sequence[str]
    sizes: np.ndarray
    units: np.ndarray
    has_keys: bool

    @classmethod
    def of(
        cls, layer: str, names: Sequence[str], sizes: Sequence[int], partitions: Sequence[int] | None = None
    ) -> Members:
        """Describes tables with fixed rows, or with raw IDs if they have `partitions`."""
        rows, units = (np.array(counts, np.int64) for counts in (sizes, partitions or sizes))
        return cls(int(units.sum()), layer, tuple(names), rows, units, partitions is not None)

    @functools.cached_property
    def starts(self) -> np.ndarray:
        """The first row of each table."""
        return self.sizes.cumsum() - self.sizes

    def bounds(self, length: int) -> np.ndarray:
        """Returns where each table begins, and the last ends, on an axis of all rows, all units or all tables."""
        (lengths, *_) = (n for n in (self.sizes, self.units, np.ones_like(self.sizes)) if n.sum() == length)
        return np.concatenate([[0], lengths.cumsum()])

    def layout(self, num_rows: int, num_shards: int) -> RowLayout:
        """See `Partitions`. A shard has at most one range of a table's partitions."""
        runs, scales = self._runs(num_shards), np.diff(self.bounds(num_rows)) // self.units
        ends = np.cumsum([size * scale for own, scale in zip(runs, scales, strict=True) for _, size in own])
        if not self.has_keys and num_rows > _MAX_BLOCKS * ALIGNED_ROWS * num_shards:
            ends[:-1] -= ends[:-1] % ALIGNED_ROWS
        shards = [shard for own in runs for shard, _ in own]
        return RowLayout(num_shards, zip(shards, np.diff(ends, prepend=0).tolist(), strict=True))

    def _runs(self, num_shards: int) -> list[list[tuple[int, int]]]:
        """Returns pairs of a shard and a number of units for each table. The largest tables are on all shards."""
        runs: list[list[tuple[int, int]]] = [[] for _ in self.names]
        first, num_blocks, piece = 0, 0, _PIECE * self.sizes.sum() / num_shards
        for index in np.argsort(-self.sizes, kind="stable").tolist():
            units, is_spread = int(self.units[index]), num_blocks < _MAX_BLOCKS
            count = num_shards if is_spread else min(num_shards, math.ceil(self.sizes[index] / piece))
            layout = RowLayout.contiguous(even_sizes(units, count))
            if is_spread and not self.has_keys:
                layout = RowLayout.interleaved(units, count)
            runs[index] = [((first + block.shard) % num_shards, block.size) for block in layout.blocks]
            first += min(count, units) if count < num_shards else units % count or int(not self.has_keys)
            num_blocks += len(layout.blocks)
        return runs

    def out_of_range_messages(self) -> list[str]:
        """Returns the error message of each table, up to the offending ID."""
        return [
            f"An ID is out of range for table `{name}` of `{self.layer}` with {size} rows. Increase `input_dim`, or "
            "pass `raw_ids=True`. Received ID:"
            for name, size in zip(self.names, self.sizes, strict=True)
        ]


def register(variable: object, members: Members) -> None:
    """Records that the first axis of a Keras variable is divided among tables."""
    _by_variable[id(variable)] = members
    weakref.finalize(variable, _by_variable.pop, id(variable), None)


def members_of(variable: object) -> Members | None:
    """Returns the tables of a weight of an `EmbeddingCollection`, or None for any other object."""
    return _by_variable.get(id(variable))


def exists() -> bool:
    """Returns whether this process has such a weight."""
    return bool(_by_variable)
