"""The storage of variables whose update and slots the data-parallel workers divide."""

from __future__ import annotations

import weakref
from typing import Any, NamedTuple

import keras

from tfdist_ext._src.sharding.partition import Partition
from tfdist_ext._src.sharding.storage.base import Context, Gradient, Storage


class Assignment(NamedTuple):
    """The workers that update a variable.

    Attributes:
        variable: The variable.
        local: Divides what this worker holds of it over the data-parallel workers.
        slots: Divides its whole slots. Differs from `local` if the variable itself is sharded.
    """

    variable: keras.Variable
    local: Partition
    slots: Partition


# The assignments of each innermost optimizer that is sharded, by `id` of the variable.
plans: weakref.WeakKeyDictionary[keras.Optimizer, dict[int, Assignment]] = weakref.WeakKeyDictionary()


class ShardedSlots(Storage):
    """Each worker updates a copy of a part of what it holds, and all of them gather the new values.

    Args:
        held: The storage of the value, which is whole or divided over the workers of a model copy.
        assignment: The workers that update it.
    """

    def __init__(self, held: Storage, assignment: Assignment):
        super().__init__(held.variable, held.value)
        self._held, self.partition, self.is_plain = held, held.partition, held.is_plain
        self.sum_partition, self.update_partition = assignment.local, assignment.slots
        self.copy_partition = assignment.local if assignment.local.layout.num_rows else None

    @property
    def local_part(self) -> Any:
        """See `Storage`."""
        return self._held.local_part

    def contribution(self, gradient: Gradient) -> Gradient:
        """See `Storage`."""
        return self._held.contribution(gradient)

    def split_rows(self, gradient: Gradient) -> list[Gradient]:
        """See `Storage`."""
        return self._held.split_rows(gradient)

    def as_summed(self, gradient: Gradient) -> Gradient:
        """See `Storage`."""
        return self._held.as_summed(gradient)

    def showing_shard(self, replica: int) -> Context:
        """See `Storage`."""
        return self._held.showing_shard(replica)
