"""Reads and restores the shards of a variable on the tasks that own them, one slice at a time."""

from __future__ import annotations

import collections
import concurrent.futures
import dataclasses
import math
from collections.abc import Sequence

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.format.bundle_index import StoredSlice
from tfdist_ext._src.checkpoint.tensors import entries
from tfdist_ext._src.checkpoint.tensors.server_tensors import CANNOT_SEE, HERE, server_of
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.variable import ShardedValue, rows_of_shard

# Narrower rows are hardly larger than their indices.
_MIN_SCATTERED_WIDTH = 4


@dataclasses.dataclass(frozen=True, eq=False)
class Shard:
    """Shard `index` of `layout`, held by `variable`, which may be mirrored over the devices of a worker."""

    variable: tf.Variable
    layout: RowLayout
    index: int
    axis: int = 0
    is_duplicate: bool = False

    @property
    def copies(self) -> Sequence[tf.Variable]:
        """The plain variable on each device."""
        is_mirrored = isinstance(self.variable, compat.DistributedVariable)
        return self.variable.values if is_mirrored else [self.variable]

    @property
    def is_whole_value(self) -> bool:
        """Whether `entry` has the value that is saved, rather than one replica's share of it."""
        return (
            self.variable.shape.rank > 0
            and self.variable.synchronization != tf.VariableSynchronization.ON_READ
        )

    @property
    def server(self) -> str | None:
        """The device of the parameter server that owns the shard, or None for this process."""
        return server_of(self.copies[0].device)

    def entry(self, key: str, value: tf.Tensor | None = None) -> entries.Entry:
        """Returns the shard's entry. Without a `value`, one on a parameter server is valid until the next update."""
        if value is None and self.server is None:
            with tf.device(HERE):
                value = tf.identity(compat.read_without_copy(self.copies[0]))
        return entries.Entry(
            key, "", self.variable if value is None else value, self.layout, self.index, axis=self.axis
        )

    def assign(self, value: tf.Tensor) -> None:
        """Replaces the value without copying it."""
        for copy in self.copies:
            with tf.device(copy.device):
                tf.raw_ops.DisableCopyOnRead(resource=copy.handle)
                copy.assign(value, read_value=False)

    def assign_rows(self, offset: int, rows: tf.Tensor) -> None:
        """Overwrites consecutive rows in place."""
        is_wide = rows.dtype in entries.JOINABLE_DTYPES and math.prod(rows.shape[1:]) >= _MIN_SCATTERED_WIDTH
        for copy in self.copies:
            # A CPU assigns a slice element by element, and scatters whole rows up to ten times as fast.
            scatters = is_wide and tf.DeviceSpec.from_string(copy.device).device_type == "CPU"
            bounds = offset, offset + rows.shape[0], 1
            begin, end, strides = (tf.constant(n if scatters else [n], tf.int64) for n in bounds)
            with tf.device(copy.device):
                if scatters:
                    indices = tf.range(begin, end, strides)
                    tf.raw_ops.ResourceScatterUpdate(resource=copy.handle, indices=indices, updates=rows)
                else:
                    tf.raw_ops.ResourceStridedSliceAssign(
                        ref=copy.handle, begin=begin, end=end, strides=strides, value=rows
                    )
                tf.raw_ops.DisableCopyOnRead(resource=copy.handle)


def addressable(trackable: object) -> list[Shard]:
    """Returns the shards that this process can address. A large matrix on one parameter server counts as a shard."""
    value = compat.stored_variable(trackable)
    if not isinstance(value, compat.ShardedVariable):
        if value is None or not server_of(value.device) or not entries.is_large_matrix(value):
            return []
    sharded = ShardedValue.of(value)
    pairs = zip(sharded.shards, sharded.indices, strict=True)
    return [Shard(shard, sharded.layout, index, sharded.axis, sharded.is_duplicate) for shard, index in pairs]


def spans_workers(shards: Sequence[Shard]) -> bool:
    """Returns whether other workers hold further shards of the variable with these addressable shards."""
    return bool(shards) and len(shards) < len(shards[0].layout.shard_sizes)


_Target = tuple[Shard, Sequence[StoredSlice]]


def restore(targets: Sequence[_Target]) -> None:
    """Overwrites shards with their rows of the stored slices.

    Parameter servers read in parallel. The chief reads for those that cannot see the files, one after another.

    Raises:
        tf.errors.OpError: A file is damaged or missing. Some rows may have been overwritten.
    """
    by_server: dict[str | None, list[_Target]] = collections.defaultdict(list)
    for target in targets:
        by_server[target[0].server].append(target)
    with concurrent.futures.ThreadPoolExecutor(len(by_server) or 1, "checkpoint reader") as threads:
        reads = {
            server: threads.submit(_restore_on, server, by_server[server]) for server in by_server if server
        }
    for server, read in reads.items():
        try:
            read.result()
        except CANNOT_SEE:
            by_server[None] += by_server[server]
    _restore_on(HERE, by_server[None])


def _restore_on(device: str, targets: Sequence[_Target]) -> None:
    with compat.own_executor():
        for shard, slices in targets:
            blocks = list(shard.layout.blocks_of(shard.index))
            for stored in slices:
                if shard.axis and blocks:
                    shard.assign_rows(
                        stored.start,
                        rows_of_shard(stored.read(device), shard.layout, shard.index, shard.axis),
                    )
                    continue
                value = None
                for block in blocks:
                    start, stop = max(block.start, stored.start), min(block.start + block.size, stored.stop)
                    if start < stop:
                        value = stored.read(device) if value is None else value
                        shard.assign_rows(
                            block.offset + start - block.start,
                            entries.rows_of(value, start - stored.start, stop - stored.start),
                        )
