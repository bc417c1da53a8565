"""Lets successive small tables begin on successive workers, so that the first worker does not get most of them."""

from __future__ import annotations

import weakref

import numpy as np

from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.sharding.initial_values import InitialValue
from tfdist_ext._src.sharding.layout import Partitions, RowLayout

_next_worker: weakref.WeakKeyDictionary[HostCollectives, int] = weakref.WeakKeyDictionary()
# All variables of a dynamic table begin on the same worker.
_first_worker: weakref.WeakKeyDictionary[Partitions, int] = weakref.WeakKeyDictionary()


def layout_of_new_table(initial: InitialValue, world: HostCollectives) -> RowLayout:
    """Returns the layout of a variable that is sharded by rows or by partitions. Runs on every worker."""
    num_rows, count = initial.shape[0], world.num_workers
    partitions = initial.table.partitions if initial.table else None
    if partitions is None:
        first = 0 if initial.is_large else _take_turn(world, num_rows % count or 1)
        return RowLayout.interleaved(num_rows, count).rotated(first)
    if partitions not in _first_worker:
        extra = partitions.count % count
        _first_worker[partitions] = _take_turn(world, extra) if extra else 0
    return partitions.layout(num_rows, count).rotated(_first_worker[partitions])


def _take_turn(world: HostCollectives, num_loaded: int) -> int:
    """Returns the first of the workers that get more of a table than the others. The chief decides for all."""
    first = world.group.broadcast(np.array([_next_worker.get(world, 0)]), name="variable/first worker").item()
    _next_worker[world] = (first + num_loaded) % world.num_workers
    return first
