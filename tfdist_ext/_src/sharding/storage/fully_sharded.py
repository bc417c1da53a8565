"""The storage of weights that the data-parallel workers divide, with their gradients and slots."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import exchange
from tfdist_ext._src.sharding.storage.base import Context, Gradient, Storage
from tfdist_ext._src.sharding.storage.over_workers import OverWorkers, WorkerShards


class FullySharded(OverWorkers):
    """A weight that each use gathers. Every worker computes a whole gradient, and keeps its part of the sum."""

    must_scatter = True
    optimizer_advice = "Or replace `shard_weights` with `shard_optimizer`."
    # `part_of_sum` selects this worker's part later.
    as_summed = Storage.as_summed

    def __init__(self, variable: Any, value: WorkerShards):
        super().__init__(variable, value)
        self.sum_partition = value.partition

    def contribution(self, gradient: Gradient) -> Gradient:
        """See `Storage`."""
        shape = self.value.shape
        if isinstance(gradient, tf.IndexedSlices):
            return gradient
        if gradient.shape == self.local_part.shape != shape:  # A tape's zeros for an unconnected variable.
            return tf.zeros(shape, gradient.dtype)
        return gradient if gradient.shape.is_fully_defined() else tf.ensure_shape(gradient, shape)

    @property
    def constraint_communicates(self) -> bool:
        """See `Storage`."""
        return self.variable.constraint is not None

    def constraining_part(self) -> Context:
        """See `Storage`."""
        constraint, partition = self.variable.constraint, self.partition

        def constrain_whole(part: Any) -> tf.Tensor:
            (whole,) = exchange.all_gather([tf.convert_to_tensor(part)], [partition], "optimizer/constraint")
            return partition.take(constraint(whole))

        return compat.constrained_by(self.variable, constrain_whole)
