"""The groups of workers that a layout defines, and the batch that the workers of one model copy share."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext.collectives import ProcessGroup, bundles
from tfdist_ext.collectives.host_ops import HostCollectives
from tfdist_ext.sharding.worker_layout import Layout
from tfdist_ext.synchronous.features import StepFeature


@dataclasses.dataclass(frozen=True)
class WorkerGroups:
    """The collectives of this worker's groups. A group of one worker is None.

    Attributes:
        layout: The layout.
        world: All workers. The rank is `data rank * workers per copy + model rank`.
        data: The workers that hold the same part of the model and compute different examples.
        model: The workers that hold one copy of the model and compute the same examples.
        tensor: The workers of `model` over which the tensor-parallel layers are split.
    """

    layout: Layout = Layout()
    world: HostCollectives | None = None
    data: HostCollectives | None = None
    model: HostCollectives | None = None

    @property
    def tensor(self) -> HostCollectives | None:
        """See the class."""
        return self.model if self.layout.tensor > 1 else None

    @classmethod
    def of(cls, world: HostCollectives, layout: Layout) -> WorkerGroups:
        """Divides all workers according to a layout."""
        size = layout.workers_per_copy
        copy, part = divmod(world.group.rank, size)
        ranks = range(part, world.num_workers, size), range(copy * size, (copy + 1) * size)
        return cls(layout, world, *(world.among(members) if len(members) > 1 else None for members in ranks))

    def holding_same_shard(self, host: HostCollectives) -> HostCollectives | None:
        """Returns the workers that have the same shard of a variable that is divided over `host`."""
        if host is self.world:
            return None
        return self.data if host is self.model else self.model


class SharedBatch(StepFeature):
    """Gives all workers of a model copy the first one's batch, since input pipelines may be nondeterministic."""

    def __init__(self, model_copy: HostCollectives):
        self._model_copy = model_copy

    def run(self, call: Callable[[Any], Any], arguments: Any, is_keras_step: bool) -> Any:
        """See `StepFeature`."""
        return call(self._share(arguments))

    def _share(self, batch: Any) -> Any:
        leaves = tf.nest.flatten(batch)
        positions = [index for index, leaf in enumerate(leaves) if _holds_data(leaf)]
        if not positions:
            return batch
        data = [leaves[index] for index in positions]
        tensors = tf.nest.flatten(data, expand_composites=True)
        own = [tf.constant("") if self._model_copy.group.rank else tf.io.serialize_tensor(t) for t in tensors]
        # The other workers send nothing, but must not start the collective if their input has ended.
        with tf.control_dependencies(tensors):
            received = self._model_copy.call(functools.partial(_from_first, self._model_copy.group), own, own)
        shared = [
            tf.ensure_shape(tf.io.parse_tensor(text, tensor.dtype), tensor.shape)
            for text, tensor in zip(received, tensors, strict=True)
        ]
        data = tf.nest.pack_sequence_as(data, shared, expand_composites=True)
        for index, value in zip(positions, data, strict=True):
            leaves[index] = value
        return tf.nest.pack_sequence_as(batch, leaves)


def _holds_data(value: object) -> bool:
    parts = tf.nest.flatten(value, expand_composites=True)
    return all(isinstance(part, tf.Tensor) and part.dtype not in (tf.resource, tf.variant) for part in parts)


def _from_first(group: ProcessGroup, *serialized: bytes) -> list[np.ndarray]:
    first = bundles.all_gather(group, [np.frombuffer(text, np.uint8) for text in serialized], "batch")[0]
    # As objects: NumPy's own string type drops trailing zeros.
    return [np.array(part.tobytes(), object) for part in first]
