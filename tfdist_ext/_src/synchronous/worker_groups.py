"""The groups of workers that a layout defines, and the batch that the workers of one model copy share."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.collectives import bundles
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.sharding.worker_layout import Layout
from tfdist_ext._src.synchronous.features import StepFeature


@dataclasses.dataclass(frozen=True)
class WorkerGroups:
    """The collectives of this worker's groups. A group of one worker is None, and equal groups are one object.

    Attributes:
        layout: The layout.
        world: All workers. The rank is `(data rank * layout.pipeline + stage) * layout.tensor + tensor rank`.
        data: The workers that hold the same part of the model and compute different examples.
        model: The workers that hold one copy of the model and compute the same examples.
        tensor: The workers of `model` in this stage, over which its tensor-parallel layers are split.
        stages: The workers of `model` with this tensor rank, one for each stage.
        same_stage: The workers of all copies in this stage.
        same_tensor_rank: The workers of all copies with this tensor rank.
    """

    layout: Layout = Layout()
    world: HostCollectives | None = None
    data: HostCollectives | None = None
    model: HostCollectives | None = None
    tensor: HostCollectives | None = None
    stages: HostCollectives | None = None
    same_stage: HostCollectives | None = None
    same_tensor_rank: HostCollectives | None = None

    @classmethod
    def of(cls, world: HostCollectives, layout: Layout) -> WorkerGroups:
        """Divides all workers according to a layout."""
        grid = np.arange(world.num_workers).reshape(-1, layout.pipeline, layout.tensor)
        copy, stage, part = np.unravel_index(world.group.rank, grid.shape)
        among = functools.cache(world.among)

        def group(ranks: np.ndarray) -> HostCollectives | None:
            return among(tuple(ranks.ravel().tolist())) if ranks.size > 1 else None

        return cls(
            layout,
            world,
            data=group(grid[:, stage, part]),
            model=group(grid[copy]),
            tensor=group(grid[copy, stage]),
            stages=group(grid[copy, :, part]),
            same_stage=group(grid[:, stage]),
            same_tensor_rank=group(grid[:, :, part]),
        )

    def holding_same_shard(self, host: HostCollectives) -> HostCollectives | None:
        """Returns the workers that have the same shard of a variable that is divided over `host`."""
        pairs = (
            (self.world, None),
            (self.model, self.data),
            (self.tensor, self.same_tensor_rank),
            (self.stages, self.same_stage),
        )
        return next(second if host is first else first for first, second in pairs if host in (first, second))

    def in_all_copies(self, host: HostCollectives) -> HostCollectives:
        """Returns the union of `model`, `tensor` or `stages` with the corresponding groups of the other copies."""
        unions = {self.tensor: self.same_stage, self.stages: self.same_tensor_rank, self.model: self.world}
        return unions[host] or host


class SharedBatch(StepFeature):
    """Gives all workers of a model copy the first one's batch, since input pipelines may be nondeterministic."""

    divides_model = True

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
