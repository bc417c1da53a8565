"""Routes the IDs of a stack to shards that this process can address, in a graph."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist_ext._src.sharding.dynamic.keys import partition_in_stack, partition_of
from tfdist_ext._src.sharding.lookups.stacks import Request
from tfdist_ext._src.sharding.stacking import Parts, grouped, joined
from tfdist_ext._src.sharding.storage import Storage, TableShard


class ShardRouting:
    """Divides the valid, non-negative IDs or the keys of some tables among their shards.

    Args:
        tables: The tables of a stack.
        ids: A vector for each.

    Attributes:
        shards: The table and the position of each shard. Those of one device are consecutive.
        wanted: What `Storage.read` takes for each shard.
    """

    def __init__(self, tables: Sequence[Storage], ids: Sequence[tf.Tensor]):
        devices = {
            (index, position): shard.device
            for index, table in enumerate(tables)
            for position, shard in enumerate(table.shards)
        }
        self.shards = sorted(devices, key=devices.__getitem__)
        self._order: tf.Tensor | None = None
        if len(self.shards) == len(tables):
            self.wanted = self.divided(ids)
            return
        owners, rows = self._locate(tables, ids)
        positions = tf.dynamic_partition(tf.range(tf.size(rows)), owners, len(self.shards))
        self._order, self._parts = joined(positions), Parts.of(positions)
        self.wanted = self._parts.split(tf.gather(rows, self._order))

    def divided(self, values: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Returns the values for each shard, given those for the IDs of each table."""
        if self._order is None:
            return [values[index] for index, _ in self.shards]
        return self._parts.split(tf.gather(joined(values), self._order))

    def restored(self, values: Sequence[tf.Tensor]) -> tf.Tensor:
        """Inverts `divided`, and joins the result."""
        if self._order is None:
            by_table = dict(zip(self.shards, values, strict=True))
            return joined([by_table[shard] for shard in sorted(self.shards)])
        return tf.gather(joined(values), tf.math.invert_permutation(self._order))

    def _locate(self, tables: Sequence[Storage], ids: Sequence[tf.Tensor]) -> tuple[tf.Tensor, tf.Tensor]:
        """Returns the index in `shards` of each ID, and its row there or its key."""
        layouts, numbers = (
            [table.routing_layout for table in tables],
            {s: n for n, s in enumerate(self.shards)},
        )
        sizes = np.array([layout.num_rows for layout in layouts], np.int64)
        firsts = sizes.cumsum() - sizes
        starts = np.concatenate(
            [layout.starts + first for layout, first in zip(layouts, firsts, strict=True)]
        )
        owners = [numbers[index, owner] for index, layout in enumerate(layouts) for owner in layout.owners]
        whole, table_of = joined(ids), Parts.of(ids).owners()
        limits = tf.gather(sizes, table_of)
        if tables[0].stacked_partitions:
            counts = [np.array(table.stacked_partitions) for table in tables]
            rows = joined(list(map(partition_in_stack, ids, counts)))
        else:
            rows = partition_of(whole, limits) if tables[0].has_keys else tf.cast(whole, tf.int64)
        # An invalid index of a gradient stays in its own table, whose update rejects it.
        rows = tf.maximum(tf.minimum(rows, limits - 1), 0)
        block = tf.searchsorted(starts, rows + tf.gather(firsts, table_of), "right") - 1
        if not tables[0].has_keys:
            shifts = np.concatenate([layout.shifts for layout in layouts])
            whole += tf.gather(tf.constant(shifts, whole.dtype), block)
        return tf.gather(tf.constant(owners, tf.int32), block), whole


def read_here(requests: Sequence[Request]) -> list[tf.Tensor]:
    """The `Fetch` of tables whose shards the current graph can read directly."""
    results = []
    for tables, ids, states, _ in requests:
        routing, found = ShardRouting(tables, ids), []
        shards = [TableShard(tables[index], position, states[index]) for index, position in routing.shards]
        for same in grouped(shard.device for shard in shards):
            wanted = [routing.wanted[index] for index in same]
            found += Parts.of(wanted).split(tables[0].read([shards[index] for index in same], wanted))
        results.append(routing.restored(found))
    return results
